"""Rounds of writers, relays and random faults, which check the order of events."""
