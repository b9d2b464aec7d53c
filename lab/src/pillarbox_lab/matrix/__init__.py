"""Runs the failure matrix: each failure window against each strategy, with real processes and injected faults."""
