"""Apply each event once. An event's ID is recorded in the same transaction as the changes that the event causes.

`deduplication.py` has the public `Inbox`, and `once.py` implements the ``@once`` decorators. Both ``@once`` and a
consumer protect their transactions with ``guards/handling/`` and ``sql/own_schema.py``. The rest of ``sql/`` has
the SQL that a consumer runs.
"""
