"""MySQL's work for a statement grows only in proportion to its keys.

The server's work for a condition with OR grows with the square of its terms. None of its counters shows that, so the
tests count the terms. The server counts the rows that it reads.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import cast

import pytest
from sqlalchemy import Connection
from sqlalchemy import event as sqlalchemy_event

from pillarbox.core.outbox.sql import insert
from pillarbox.core.relay.sql import mysql
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.relay.store import SettleResult
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import ManualRelay, event, hold_on, ordering_key_of, park

KEYS = 500

pytestmark = [pytest.mark.services, pytest.mark.parametrize("shared_outbox", ["mysql"], indirect=True)]


def count_rows_read(connection: Connection) -> int:
    return sum(int(count) for _, count in connection.exec_driver_sql("SHOW SESSION STATUS LIKE 'Handler_read%%'"))


@contextmanager
def assert_linear_work(relay: ManualRelay) -> Iterator[None]:
    database, terms = cast("SqlStore", relay.store).database, list[int]()

    def count_terms(_connection: Connection, _cursor: object, statement: str, *_: object) -> None:
        terms.append(statement.count(" OR ") + 1)

    rows_before = database.read(count_rows_read)
    sqlalchemy_event.listen(connection := database.read(lambda own: own), "before_cursor_execute", count_terms)
    yield
    sqlalchemy_event.remove(connection, "before_cursor_execute", count_terms)
    assert max(terms) <= 64
    assert database.read(count_rows_read) - rows_before <= 20 * KEYS


def test_scheduled_events_of_many_keys_are_moved_with_linear_work(outbox: SqlOutbox) -> None:
    due = datetime(2020, 1, 1, tzinfo=UTC)
    with outbox.engine.begin() as connection:
        insert.insert(connection, [insert.build_row(event(key=str(key)), due=due) for key in range(KEYS)])
    relay = outbox.relay()

    with assert_linear_work(relay):
        relay.store.move_due(relay.leases, KEYS)

    assert [*outbox.states().values()] == ["PENDING"] * KEYS
    assert not outbox.parked()


def test_held_events_of_many_keys_are_settled_with_linear_work(outbox: SqlOutbox) -> None:
    outbox.add([event(key=str(key)) for key in range(KEYS)])
    relay = outbox.relay()
    deliveries = relay.read()
    holds = [hold_on(delivery, "drain") for delivery in deliveries]
    relay.settle(parked=[park(delivery, "HELD") for delivery in deliveries], holds=holds)

    with assert_linear_work(relay):
        relay.settle(sent_parked=deliveries, freed=[*map(ordering_key_of, deliveries)])

    assert [*outbox.states().values()] == ["SENT"] * KEYS
    assert not outbox.rows("SELECT 1 FROM pillarbox_hold")


@pytest.mark.parametrize("is_repeated", [False, True], ids=["fast-path", "slow-path"])
def test_settlement_that_needs_several_statements_for_each_step_is_complete(
    outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch, is_repeated: bool
) -> None:
    """In the slow path, one delivery has already been settled."""
    monkeypatch.setattr(mysql, "KEYS_PER_STATEMENT", 2)
    outbox.add([event(key=str(key)) for key in range(10)])
    relay = outbox.relay()
    deliveries = relay.read()
    sent, dead = deliveries[:5], deliveries[5:]
    if is_repeated:
        relay.settle(sent=sent[:1])

    settled = relay.settle(
        sent=sent,
        parked=[park(delivery, "DEAD") for delivery in dead],
        holds=[hold_on(delivery, "dead") for delivery in dead],
    )

    assert settled == SettleResult(5, 5)
    assert sorted(outbox.states().values()) == ["DEAD"] * 5 + ["SENT"] * 5
    assert len(relay.hold_modes()) == 5


def test_each_of_many_holds_is_kept_only_for_its_own_rows(outbox: SqlOutbox) -> None:
    outbox.add([event(key=str(key)) for key in range(KEYS)])
    relay = outbox.relay()
    deliveries = relay.read()
    holds = [hold_on(delivery, "drain") for delivery in deliveries]
    waiting = deliveries[::7]
    relay.settle(parked=[park(delivery, "HELD") for delivery in waiting], holds=holds)

    settled = relay.settle(freed=[*map(ordering_key_of, deliveries)])

    assert list(settled.kept) == list(relay.hold_modes()) == sorted(map(ordering_key_of, waiting))
