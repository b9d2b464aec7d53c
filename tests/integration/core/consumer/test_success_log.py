"""A consumer's log shows the events that it has handled, and the retries that wait when it starts."""

import logging
import re

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import Session

from pillarbox import Consumer, Event, Outbox, Received, relay_for
from tests.support.cli.shop import Shop, parked_event


@pytest.mark.matrix("once")
@pytest.mark.parametrize("kind", ["transaction", "no transaction", "batch"])
def test_each_handled_event_is_logged_with_its_duration_but_without_its_payload_or_key(
    sqlite_url: str, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    Shop.create(sqlite_url, "database")
    events = [Event({"private": n}, type="order.created", key=f"private-{n}") for n in range(3)]
    with create_engine(sqlite_url, poolclass=NullPool).begin() as connection:
        _failing, *succeeding = Outbox().add_all(connection, events, to="orders")
    relay_for(sqlite_url, "database").run(until_empty=True)

    def handle(event: Received) -> None:
        assert event.payload["private"] > 0

    def handle_in_transaction(event: Received, session: Session) -> None:
        handle(event)

    def handle_batch(events: list[Received], session: Session) -> None:
        for event in events:
            handle(event)

    consumer = Consumer("stock", database=sqlite_url, broker="database", sources=["orders"])
    if kind == "batch":
        consumer.on_batch("order.created")(handle_batch)
    else:
        consumer.on("order.created")(handle_in_transaction if kind == "transaction" else handle)
    with caplog.at_level(logging.DEBUG, "pillarbox"), consumer.start() as running:
        running.wait_until(lambda: running.stats.acknowledged == 3 and running.stats.applied == 2, timeout=60)

    records = [record for record in caplog.records if "handled event" in record.message]
    assert {record.levelname for record in records} == {"DEBUG"}
    line = r"consumer stock handled event (\S+) \(order.created\) of 'orders' in [\d.]+ ms( \(a batch of 2\))?"
    assert sorted(re.sub(line, r"\1", record.message) for record in records) == sorted(str(e.id) for e in succeeding)


def test_the_consumers_own_waiting_retries_are_logged_when_it_starts(
    sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    retries = [parked_event(key, key, "KeyError", delay=3_600) for key in "ab"]
    Shop.create(sqlite_url, "database").park(*retries, parked_event("held", "a"), parked_event("dead", "c", "KeyError"))

    def handle(event: Received) -> None:
        pass

    for name in ("stock", "mail"):
        consumer = Consumer(name, database=sqlite_url, broker="database", sources=["orders"])
        consumer.on("order.created")(handle)
        with caplog.at_level(logging.INFO, "pillarbox"), consumer.start(60):
            pass
    assert re.findall(r"consumer (\w+) has (.*) waiting for a retry", caplog.text) == [("stock", "2 events")]
