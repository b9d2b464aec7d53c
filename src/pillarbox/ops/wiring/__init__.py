"""Connects the operators' tools to the databases and brokers of a `Config`."""
