"""The rules for a transaction that has events."""
