"""Durations for tests that prove that something is not waited for, without measuring time."""

FOREVER = 600
"""Seconds. Longer than any test may run (``timeout`` in pyproject.toml).

To prove that a call does not wait for a timeout, a lease or a lock, set that duration to ``FOREVER``. Code that does
wait then fails on every machine, and code that does not wait passes however busy the machine is.
"""
