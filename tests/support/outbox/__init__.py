"""Outboxes on real databases, and helpers that add, inspect and prune their events."""
