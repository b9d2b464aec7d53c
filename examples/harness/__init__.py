"""Shared code that runs, kills and checks the examples. A real application does not need it."""
