"""Add an event in a prepared transaction, which commits later."""

from collections.abc import Iterator
from contextlib import contextmanager

from sqlalchemy import Connection

from pillarbox.core.outbox.sql import insert
from tests.support.relay.process_harness import RelayHarness
from tests.support.store.harness import event


def add(connection: Connection, key: str, count: int = 1) -> None:
    insert.insert(connection, [insert.build_row(event(key=key, destination="orders")) for _ in range(count)])


@contextmanager
def prepared_transaction(harness: RelayHarness) -> Iterator[None]:
    """Add an event in a prepared transaction, and always commit it afterwards, because it would otherwise remain."""
    name = f"'{harness.database.engine.url.database}'"
    statements = ("BEGIN; SET LOCAL pillarbox.notify = off", f"PREPARE TRANSACTION {name}", f"COMMIT PREPARED {name}")
    if not harness.database.is_postgres:
        statements = (f"XA START {name}", f"XA END {name}; XA PREPARE {name}", f"XA COMMIT {name}")
    begin, prepare, commit = statements
    autocommit = harness.database.engine.execution_options(isolation_level="AUTOCOMMIT")
    with autocommit.connect() as connection:
        connection.exec_driver_sql(begin)
        add(connection, "late")
        for statement in prepare.split("; "):
            connection.exec_driver_sql(statement)
        connection.invalidate()
    try:
        yield
    finally:
        with autocommit.connect() as connection:
            connection.exec_driver_sql(commit)
