"""The same store in memory, for tests: the executable specification."""
