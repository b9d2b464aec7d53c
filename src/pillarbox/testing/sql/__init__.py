"""The SQL of the test helpers."""
