"""Add events in the caller's transaction. ``guards/`` checks that they commit together with the caller's data.

`outbox.py` has the public `Outbox`, which needs SQLAlchemy's ORM. Django does not use it, so this file imports nothing.
"""
