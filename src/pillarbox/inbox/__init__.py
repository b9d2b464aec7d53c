"""Deduplication of consumed events, and of their external effects."""
