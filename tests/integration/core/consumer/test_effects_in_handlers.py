"""External effects in a running consumer: what happens to the event by default after each kind of effect error."""

from __future__ import annotations

import time
from typing import Any

import pytest
from sqlalchemy import Engine, Row, text
from sqlalchemy.orm import Session

from pillarbox import Consumer, FailurePolicy, Received, RetryPolicy
from pillarbox.core.inbox.sql.operator_actions import Operator, act
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox.effects import Effects, Lookup
from pillarbox.effects.calls import idempotency_key
from pillarbox.errors import EffectInDoubtError, EffectPendingError, EffectRefusedError
from pillarbox.ops.repair.effects import Decision, resolve
from tests.support.brokers.memory_source import MemoryBroker

WAIT = 30.0
HEADERS = {"id": "e-1", "eventType": "order.placed", "occurredAt": "2026-01-01T00:00:00Z"}


def read_dead_letter(engine: Engine) -> Row[Any]:
    with engine.connect() as connection:
        return connection.execute(text("SELECT * FROM pillarbox_inbox_parked WHERE state = 'DEAD'")).one()


@pytest.mark.matrix("once")
@pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
def test_effect_in_doubt_is_dead_lettered_and_its_replay_uses_the_recorded_resolution(database_url: str) -> None:
    engine, broker, called = consumer_engine(database_url), MemoryBroker(), list[str]()
    install(engine, ["inbox"])
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE paid (event_id VARCHAR(100), receipt INTEGER)"))
    effects = Effects("billing", engine)
    consumer = Consumer("billing", database=engine, broker=broker.resolved, sources=["orders"])

    def charge(key: str) -> object:
        called.append(key)
        raise TimeoutError("no answer")

    @consumer.on("order.placed")
    def pay(event: Received[bytes], session: Session) -> None:
        receipt = effects.call(event, "charge", charge)
        session.execute(
            text("INSERT INTO paid (event_id, receipt) VALUES (:id, :receipt)"),
            {"id": event.id, "receipt": receipt["id"]},
        )

    broker.publish("orders", b"{}", HEADERS)
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.dead == 1, WAIT)
        letter = read_dead_letter(engine)
        assert "PB-044" in letter.error
        assert letter.cause == "effect-in-doubt"
        assert letter.attempts == 2, "one call that timed out, and one attempt that made no call"
        key = idempotency_key("billing", letter.event_id, "charge")
        with engine.begin() as connection:
            resolve(connection, key, Decision("done", "anna", "the provider has the charge", '{"id": 7}'))
            act(connection, "billing", [letter.event_id], "replay", Operator("anna", ""))
        running.wait_until(lambda: consumer.stats.applied == 1, WAIT)
    assert called == [key]
    with engine.connect() as connection:
        assert connection.execute(text("SELECT event_id, receipt FROM paid")).all() == [(letter.event_id, 7)]
    engine.dispose()


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_refused_effect_is_dead_lettered_without_retries(database_url: str) -> None:
    engine, broker = consumer_engine(database_url), MemoryBroker()
    install(engine, ["inbox"])
    effects = Effects("billing", engine)
    consumer = Consumer("billing", database=engine, broker=broker.resolved, sources=["orders"])

    def charge(_: str) -> object:
        raise EffectRefusedError("card declined")

    @consumer.on("order.placed")
    def pay(event: Received[bytes]) -> None:
        effects.call(event, "charge", charge)

    broker.publish("orders", b"{}", HEADERS)
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.dead == 1, WAIT)
    letter = read_dead_letter(engine)
    assert letter.attempts == 1
    assert "card declined" in letter.error
    engine.dispose()


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_retry_waits_until_an_empty_lookup_is_conclusive(database_url: str) -> None:
    """The last attempt is delayed until an empty lookup means "not done". It then calls the provider again."""
    engine, broker, called = consumer_engine(database_url), MemoryBroker(), list[float]()
    install(engine, ["inbox"])
    effects = Effects("billing", engine)
    retry = RetryPolicy(base=0.01, cap=0.01, max_attempts=3)
    consumer = Consumer(
        "billing", database=engine, broker=broker.resolved, sources=["orders"], failures=FailurePolicy(retry=retry)
    )
    lookups: list[float] = []

    def charge(_: str) -> object:
        called.append(time.monotonic())
        if len(called) == 1:
            raise TimeoutError("no answer")
        return {"id": 7}

    def find(_: str) -> object:
        lookups.append(time.monotonic())
        return None

    @consumer.on("order.placed")
    def pay(event: Received[bytes]) -> None:
        effects.call(event, "charge", charge, in_doubt=Lookup(find, wait=1.5))

    broker.publish("orders", b"{}", HEADERS)
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.applied == 1, WAIT)
    assert len(lookups) == 2, "one lookup right after the first call, and one after the wait"
    assert called[1] - called[0] >= 1.5
    assert consumer.stats.dead == 0
    engine.dispose()


def test_pending_error_is_a_subclass_of_in_doubt_error() -> None:
    assert issubclass(EffectPendingError, EffectInDoubtError)
