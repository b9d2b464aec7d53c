"""Events that are not dead letters can be discarded while a relay runs."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine

from pillarbox import Event, Outbox, install, relay_for
from pillarbox.brokers import Unavailable
from pillarbox.ops.repair import actions
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Inline
from tests.support.outbox.state_query import DELIVERIES
from tests.support.relay_intervals import with_intervals


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    install(engine := create_engine(database_url))
    yield engine
    engine.dispose()


def add(engine: Engine, to: str, *numbers: int) -> None:
    with engine.begin() as connection:
        Outbox().add_all(connection, [Event(number, type="counted", key="k") for number in numbers], to=to)


def column(engine: Engine, sql: str) -> list[Any]:
    with engine.connect() as connection:
        return [*connection.exec_driver_sql(sql).scalars()]


def wait_for(engine: Engine, **states: int) -> None:
    wait_until(lambda: Counter(column(engine, f"SELECT status FROM {DELIVERIES}")) == states, interval=0.05)


@pytest.fixture
def broker() -> MemoryPublisher:
    """A broker that fails for the event 0."""
    return MemoryPublisher(lambda sent: Unavailable("busy", scope="destination") if sent.payload == b"0" else None)


@pytest.mark.matrix("once")
def test_retried_held_and_pending_events_can_be_discarded(
    engine: Engine, database_url: str, broker: MemoryPublisher, inline: Inline
) -> None:
    with with_intervals(relay_for(database_url, broker), probe_interval=0.05).running() as relay:
        add(engine, "orders", 0, 10, 20)
        wait_for(engine, RETRY=1, HELD=2)
        broker.down = True
        add(engine, "refunds", 1, 11)
        wait_until(lambda: not relay.broker_reachable)
        retried, held, _, pending, _ = column(engine, "SELECT event_id FROM pillarbox_event ORDER BY id")
        result = inline.run("failures", "discard", retried, held, pending, "--reason", "x", "--database", database_url)
        assert "Discarded 3 events." in result.out
        broker.down = False
        wait_for(engine, DISCARDED=3, SENT=2)
    assert sorted(message.payload for message in broker.arrived) == [b"11", b"20"]
    assert column(engine, "SELECT action FROM pillarbox_repair") == ["discard"] * 3


@pytest.mark.parametrize("database_name", ["sqlite"], indirect=True)
def test_event_is_not_published_while_it_is_discarded_together_with_the_failure_that_holds_it(
    engine: Engine, database_url: str, broker: MemoryPublisher, inline: Inline, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply = actions.apply

    def apply_and_wait_for_the_relay(*arguments: Any, **options: Any) -> Iterator[object]:
        yield from apply(*arguments, **options)
        wait_until(lambda: broker.arrived)

    monkeypatch.setattr(actions, "apply", apply_and_wait_for_the_relay)
    with with_intervals(relay_for(database_url, broker), probe_interval=0.05).running():
        add(engine, "orders", 0, 10, 20)
        wait_for(engine, RETRY=1, HELD=2)
        retried, held, _ = column(engine, "SELECT event_id FROM pillarbox_event ORDER BY id")
        result = inline.run("failures", "discard", retried, held, "--reason", "x", "--database", database_url)

    assert (result.code, result.out) == (7, "Discarded 2 events.\n")  # The relay keeps trying the first one.
    assert f"can still receive it: {retried}" in result.err
    assert [message.payload for message in broker.arrived] == [b"20"]
