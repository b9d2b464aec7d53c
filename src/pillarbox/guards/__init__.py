"""The checks on an application's own transactions."""
