"""An in-memory broker, for tests."""
