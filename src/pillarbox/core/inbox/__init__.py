"""Apply each event once. An event's ID is recorded in the same transaction as the changes that the event causes.

`deduplication.py` has the public `Inbox`, and `once.py` implements the ``@once`` decorators. Both ``@once`` and a
consumer protect their transactions with ``guards/handling/`` and `own_schema.py`. Most other
modules have the SQL that a consumer runs.
"""
