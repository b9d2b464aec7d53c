"""Who counts as a writer of events, on servers with transactions of others open (C014, C015)."""

import time
from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.exc import DBAPIError

from pillarbox.outbox.sql import insert
from pillarbox_lab.conformance.store_harness import event
from tests.servers import DATABASES
from tests.sql_outbox import SqlOutbox

pytestmark = [pytest.mark.services, pytest.mark.parametrize("shared_outbox", DATABASES, indirect=True)]


def eventually(look: Callable[[], Any], condition: Callable[[Any], bool]) -> Any:
    deadline = time.monotonic() + 5.0
    while not condition(found := look()):
        assert time.monotonic() < deadline, f"still {found} after 5 s"
        time.sleep(0.02)
    return found


def test_a_transaction_that_only_reads_is_no_writer(outbox: SqlOutbox) -> None:
    """C015: neither is one that never touched the outbox."""
    if outbox.dialect != "postgresql":
        pytest.skip("this server lists the transactions of all databases: those of other tests, too")
    relay = outbox.relay()
    outbox.run("CREATE TABLE IF NOT EXISTS business (id INT)")
    with outbox.engine.connect() as other:
        other.execute(text("SELECT COUNT(*) FROM outbox_event")).all()
        other.execute(text("INSERT INTO business VALUES (1)"))
        assert relay.store.open_transactions() == frozenset()


def test_a_writer_keeps_a_name_until_its_transaction_ends_also_when_prepared(outbox: SqlOutbox) -> None:
    """C014."""
    relay = outbox.relay()
    engine = create_engine(outbox.url, isolation_level="AUTOCOMMIT")
    postgres = outbox.dialect == "postgresql"
    begin, end, prepare, commit = (
        (["BEGIN"], [], "PREPARE TRANSACTION 'late'", "COMMIT PREPARED 'late'")
        if postgres
        else (["XA START 'late'"], ["XA END 'late'"], "XA PREPARE 'late'", "XA COMMIT 'late'")
    )
    with engine.connect() as writer:
        others = relay.store.open_transactions() or frozenset()
        time.sleep(0 if postgres else 1.1)  # MySQL names a transaction by the second in which it began
        for sql in begin:
            writer.exec_driver_sql(sql)
        insert.insert(writer, [insert.build_row(event(key="k"))])
        named = eventually(relay.store.open_transactions, lambda found: (found or frozenset()) - others) - others
        for sql in end:
            writer.exec_driver_sql(sql)
        try:
            writer.exec_driver_sql(prepare)
        except DBAPIError as error:
            engine.dispose()
            pytest.skip(f"this server prepares no transactions: {error.orig}")
        assert eventually(relay.store.open_transactions, lambda found: (found or frozenset()) & named)
        assert relay.read() == []
        writer.exec_driver_sql(commit)
    engine.dispose()
    eventually(relay.store.open_transactions, lambda found: found is not None and named.isdisjoint(found))
    assert len(relay.read()) == 1


def test_a_list_of_transactions_that_others_keep_stale_is_not_believed(outbox: SqlOutbox) -> None:
    """InnoDB makes the list anew only when nobody read it for 0.1 s; who reads it more often gets the old one."""
    if outbox.dialect == "postgresql":
        pytest.skip("PostgreSQL keeps no such list")
    relay = outbox.relay()
    with outbox.engine.connect() as other, outbox.engine.connect() as writer:
        look = text("SELECT COUNT(*) FROM information_schema.innodb_trx")
        store = relay.store
        other.execute(look).all()
        insert.insert(writer, [insert.build_row(event(key="k"))])
        other.execute(look).all()
        found = store.open_transactions()
        assert found is None or found
        writer.rollback()
