"""The integration's uses of Django's private attributes. The guards have a file of the same name."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from pillarbox.support.process.dependencies import private_api


@contextmanager
def use_begin_mode(db: Any, mode: str | None) -> Iterator[None]:
    """Make Django begin a SQLite transaction in this mode, such as "IMMEDIATE". None keeps the project's mode."""
    if mode is None:
        yield
        return

    # Django has no option for a single transaction, and `transaction_mode` does not exist before Django 5.1.
    with private_api("Django", "take SQLite's write lock before a handler runs"):
        _ = db._start_transaction_under_autocommit

    db._start_transaction_under_autocommit = lambda: db.cursor().execute(f"BEGIN {mode}")
    try:
        yield
    finally:
        del db._start_transaction_under_autocommit
