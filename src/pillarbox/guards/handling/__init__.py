"""The rules for the transaction of a handler, or of a function with ``@once``."""
