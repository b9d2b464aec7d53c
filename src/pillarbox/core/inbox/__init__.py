"""Apply each event once. An event's ID is recorded in the same transaction as the changes that the event causes.

`deduplication.py` has the public `Inbox`. Most other modules have the SQL that a consumer runs.
"""
