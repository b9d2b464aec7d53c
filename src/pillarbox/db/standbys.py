"""PostgreSQL's ``synchronous_standby_names``, which applies to logical replication clients as well as to standbys."""

from __future__ import annotations


def can_be_synchronous(standby_names: str, application_name: str) -> bool:
    """Whether the setting may match a replication client. A longer name that contains this one also counts.

    >>> can_be_synchronous("ANY 1 (a, *)", "reader"), can_be_synchronous("ANY 1 (a, b)", "reader")
    (True, False)
    """
    return "*" in standby_names or application_name.lower() in standby_names.lower()
