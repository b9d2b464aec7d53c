"""The matrix: every window under every way of sending and consuming, run with real processes and real faults."""
