"""A small broker in a SQLite file, for demos and tests."""
