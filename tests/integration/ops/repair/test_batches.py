"""Listing and replaying many failures does not take a statement for each."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from sqlalchemy import Engine
from sqlalchemy.event import listen, remove

from pillarbox import install
from pillarbox.core.inbox.failures import Failure
from pillarbox.core.inbox.sql import parking
from pillarbox.core.relay.sql.repair.failures import FailureFilter
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.ops.repair.plan import make_plan
from pillarbox.ops.sql.failures import Failures, Owner
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Inline
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import event, park

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

COUNT = 150
MAX_STATEMENTS = 40


@contextmanager
def counting_statements() -> Iterator[list[None]]:
    statements: list[None] = []

    def count(*_: object) -> None:
        statements.append(None)

    listen(Engine, "before_cursor_execute", count)
    try:
        yield statements
    finally:
        remove(Engine, "before_cursor_execute", count)


def park_in_consumer(database: Transactions) -> None:
    failure = Failure("KeyError: '\x1b[2Jsku'", attempts=5, delay=None)
    events = [parking.NewEvent(n, f"id-{n}", "orders", "", str(n), {}, b"", failure) for n in range(COUNT)]
    database.write(lambda connection: parking.park(connection, "stock", events))


def test_a_consumers_dead_letters_are_replayed_in_batches(database_url: str) -> None:
    install(database_url)
    engine = create_own_engine(database_url)
    inbox = Transactions(engine)
    park_in_consumer(inbox)
    plan = make_plan(Failures([Owner(name="stock", transactions=inbox)]), "replay", FailureFilter())

    with counting_statements() as statements:
        assert plan.apply(by="ann", reason="fixed").changed == COUNT

    assert len(statements) < MAX_STATEMENTS
    for rows in ("parked WHERE state = 'RETRY' AND attempts = 0", "repair WHERE action = 'replay' AND attempts = 5"):
        with engine.connect() as connection:
            assert connection.exec_driver_sql(f"SELECT COUNT(*) FROM pillarbox_inbox_{rows}").scalar() == COUNT
    engine.dispose()


def test_the_relays_dead_letters_are_listed_in_batches(outbox: SqlOutbox) -> None:
    outbox.add([event(key=str(number // 2)) for number in range(2 * COUNT)])
    relay = outbox.relay()
    deliveries = sorted(relay.read(), key=lambda delivery: delivery.key.id)
    dead = [park(delivery, "DEAD") for delivery in deliveries[::2]]
    relay.settle(parked=[*dead, *(park(delivery, "HELD") for delivery in deliveries[1::2])])

    with counting_statements() as statements:
        page = Failures([Owner(Transactions(outbox.engine))]).read_page(FailureFilter(), COUNT, 0)

    assert [failure.held for failure in page] == [1] * COUNT
    assert len(statements) < MAX_STATEMENTS


def test_a_long_list_has_one_escaped_line_for_each_event(postgres_url: str, inline: Inline) -> None:
    install(postgres_url)
    engine = create_own_engine(postgres_url)
    park_in_consumer(Transactions(engine))
    engine.dispose()

    listed = inline.run("failures", "list", "--limit", str(COUNT), "--database", postgres_url).out

    assert (len(listed.splitlines()), listed.count(r"KeyError: '\x1b[2Jsku'")) == (COUNT + 1, COUNT)
