"""A row that another program wrote wrongly into the outbox is refused, or becomes a dead letter. It stalls nothing."""

from collections.abc import Iterator
from contextlib import closing
from uuid import uuid4

import pytest
from sqlalchemy import Connection, Engine, text
from sqlalchemy.exc import DBAPIError

from pillarbox import Event, Outbox, install
from pillarbox.db.connections.engines import create_own_engine
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.relay.running import running_relay

pytestmark = pytest.mark.parametrize("database_name", ["postgres", "mysql57", "mariadb", "sqlite"], indirect=True)

WRONG_VALUES = [
    "headers = '['",
    "headers = '[]'",
    "headers = ''",
    """headers = '{"attempt"\\: 1}'""",
    """headers = '{"id"\\: "the ID of another event"}'""",
    "event_id = ''",
    "event_type = ''",
    "schema_version = 0",
]
WRONG_TIMES = {
    "postgresql": ["'infinity'", "to_timestamp(1798624800000)"],  # The number is in milliseconds, not in seconds.
    "mysql": ["'0000-00-00'", "'2026-00-00'"],
    "sqlite": ["1798624800", "'yesterday'"],
}


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    install(database_url)
    engine = create_own_engine(database_url)
    yield engine
    engine.dispose()


def add(connection: Connection, key: str, wrong_value: str = "", to: list[str] | str = "orders") -> str:
    event_id = Outbox(connection.engine).add(connection, Event({}, type="order.created", key=key), to=to).id
    if wrong_value:
        connection.execute(text(f"UPDATE pillarbox_event SET {wrong_value} WHERE event_id = '{event_id}'"))
    return str(event_id)


def count_parked(engine: Engine, state: str) -> int:
    with engine.connect() as connection:
        return int(
            connection.execute(text(f"SELECT COUNT(*) FROM pillarbox_parked WHERE state = '{state}'")).scalar_one()
        )


@pytest.mark.matrix("once")
def test_invalid_rows_become_dead_letters_that_hold_only_their_keys(
    engine: Engine, database_url: str, broker: MemoryPublisher
) -> None:
    valid, dead_count = [], len(WRONG_VALUES)
    with engine.begin() as connection:
        for number, wrong_value in enumerate(WRONG_VALUES):
            valid.append(add(connection, f"key {number}"))
            add(connection, f"key {number}", wrong_value)
            add(connection, f"key {number}")
        for destinations in ("[[1, 2]]", '{"a"\\: 1}', f'[["{"x" * 300}", null]]'):
            valid.append(add(connection, str(uuid4()), f"more_destinations = '{destinations}'", ["orders", "audit"]))
            dead_count += 1
    for time in WRONG_TIMES[engine.name]:
        try:
            with closing(engine.connect()) as connection:
                if engine.name == "mysql":
                    connection.exec_driver_sql("SET sql_mode = ''")
                add(connection, str(uuid4()), f"occurred_at = {time}")
                connection.commit()
            dead_count += 1  # MySQL 5.7 has no CHECK constraints.
        except DBAPIError as error:
            if "constraint" not in str(error.orig).lower():
                raise
    with engine.begin() as connection:
        valid += [add(connection, f"other key {number}") for number in range(50)]

    with running_relay(database_url, broker):
        wait_until(lambda: {message.event_id for message in broker.arrived} >= set(valid))
        wait_until(lambda: count_parked(engine, "DEAD") == dead_count)
        wait_until(lambda: count_parked(engine, "HELD") == len(WRONG_VALUES))
    assert sorted(message.event_id for message in broker.arrived) == sorted(valid)


def test_a_thousand_invalid_rows_are_not_mistaken_for_an_outage(
    engine: Engine, database_url: str, broker: MemoryPublisher
) -> None:
    with engine.begin() as connection:
        events = [Event({}, type="order.created", key=str(number)) for number in range(1_000)]
        Outbox(engine).add_all(connection, events, to="orders")
        connection.execute(text("UPDATE pillarbox_event SET headers = '['"))
    with running_relay(database_url, broker):
        wait_until(lambda: count_parked(engine, "DEAD") == 1_000)
