"""Parks a consumer's failed events, claims them when they are due, and dead-letters them.

The SQL is in ``core/inbox/``.
"""
