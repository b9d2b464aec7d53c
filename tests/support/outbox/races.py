"""Act between two statements of a transaction, edit a statement, or find out which rows a transaction has locked."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from sqlalchemy import Engine, event

from tests.support.outbox.sql_outbox import SqlOutbox


@contextmanager
def before_statement(engine: Engine, fragment: str, action: Callable[[], object]) -> Iterator[list[object]]:
    """Call ``action`` before the first statement that contains ``fragment``. Yield a list that receives its result."""
    results: list[object] = []
    has_started = False

    def act_once(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        nonlocal has_started
        if fragment in statement and not has_started:
            has_started = True
            results.append(action())

    event.listen(engine, "before_cursor_execute", act_once)
    try:
        yield results
    finally:
        event.remove(engine, "before_cursor_execute", act_once)

    assert results, f"No statement contained {fragment!r}."


@contextmanager
def replacing_sql(engine: Engine, pattern: str, replacement: str) -> Iterator[list[str]]:
    """Edit the engine's statements, to get an answer that a server rarely gives. Yield the changed statements."""
    changed: list[str] = []

    def edit(_connection: object, _cursor: object, statement: str, parameters: object, *_: object) -> object:
        edited, count = re.subn(pattern, replacement, statement)
        if count:
            changed.append(edited)
        return edited, parameters

    event.listen(engine, "before_cursor_execute", edit, retval=True)
    try:
        yield changed
    finally:
        event.remove(engine, "before_cursor_execute", edit)


def count_locked(outbox: SqlOutbox, table: str) -> int:
    """Return how many of a table's committed rows are locked. The server must support SKIP LOCKED."""
    rows = outbox.rows(f"SELECT 1 FROM {table}")
    unlocked_rows = outbox.rows(f"SELECT 1 FROM {table} FOR UPDATE SKIP LOCKED")
    return len(rows) - len(unlocked_rows)
