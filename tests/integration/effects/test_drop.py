"""`on_error` does not drop an event whose payment is in doubt."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from typing import Any

import pytest
from sqlalchemy import Connection, Engine
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from pillarbox import Consumer, FailurePolicy, Received, RetryPolicy
from pillarbox.core.consumer.parking import failure_handling
from pillarbox.effects import SAME_KEY, Effects
from pillarbox.errors import EffectInDoubtError, EffectNotDoneError, EffectRefusedError
from tests.support.brokers.memory_source import MemoryBroker
from tests.support.outbox.shop import Order, count_orders, on_drivers, unique_order_name

on_postgres_and_mysql = on_drivers("postgres-psycopg", "mysql-pymysql")
WAIT = 30.0


class Billing:
    """A consumer that drops failed events, and a provider that loses its first response to each key."""

    def __init__(self, engine: Engine | AsyncEngine, dropped: type[Exception] = Exception) -> None:
        self.name, self.broker, self.charges = unique_order_name(), MemoryBroker(), set[str]()
        failures = FailurePolicy(on_error={dropped: "drop"}, retry=RetryPolicy(base=0.01, cap=0.01))
        self.consumer = Consumer(
            self.name, database=engine, broker=self.broker.resolved, sources=["orders"], failures=failures
        )
        self.effects = self.consumer.effects

    def charge(self, key: str) -> str:
        if key not in self.charges:
            self.charges.add(key)
            raise TimeoutError("no response")
        return "receipt"

    def run(self, handler: Callable[..., Any], *cases: str) -> dict[str, int]:
        """Handle one event for each case, and count how they ended."""

        def count_outcomes() -> dict[str, int]:
            counts = {name: getattr(self.consumer.stats, name) for name in ("applied", "dropped", "dead")}
            return {name: count for name, count in counts.items() if count}

        self.consumer.on("order.placed")(handler)
        for case in cases:
            headers = {"id": case, "eventType": "order.placed", "occurredAt": "2026-01-01T00:00:00Z"}
            self.broker.publish("orders", json.dumps({"case": case}).encode(), headers)
        with self.consumer.start() as running:
            running.wait_until(lambda: sum(count_outcomes().values()) == len(cases), WAIT)
        return count_outcomes()


@pytest.mark.matrix("once")
@on_postgres_and_mysql
def test_each_charge_gets_its_row_whatever_exception_arrives(engine: Engine) -> None:
    billing = Billing(engine)

    def pay(event: Received[dict[str, str]], session: Session) -> None:
        def charge(event_id: str) -> None:
            billing.effects.call(event_id, "charge", billing.charge, in_doubt=SAME_KEY)

        if event.payload["case"] == "retry-fails-early" and event.attempt == 2:
            raise LookupError("before the call")
        try:
            if event.payload["case"] == "thread":
                with ThreadPoolExecutor() as threads:
                    threads.submit(charge, event.id).result()
            else:
                charge("order-7" if event.payload["case"] == "own-id" else event.id)
        except TimeoutError as error:
            if event.payload["case"] == "wrapped":
                raise RuntimeError("the payment failed") from error
            if event.payload["case"] == "group":
                raise ExceptionGroup("the payment failed", [error]) from None
            raise
        session.add(Order(name=billing.name))

    assert billing.run(pay, "timeout", "wrapped", "group", "thread", "own-id", "retry-fails-early") == {"applied": 6}
    assert len(billing.charges) == count_orders(engine, billing.name) == 6


@on_drivers("postgres-asyncpg", "mysql-asyncmy", fixture="async_engine")
def test_a_call_that_an_async_handler_cancels_is_retried(async_engine: AsyncEngine, reader: Engine) -> None:
    billing = Billing(async_engine)

    async def pay(event: Received[dict[str, str]], session: AsyncSession) -> None:
        async def charge(key: str) -> None:
            billing.charges.add(key)
            if event.attempt == 1:
                timeout.reschedule(0)
                await asyncio.Event().wait()

        if event.payload["case"] == "invalid":
            raise ValueError("no call")
        async with asyncio.timeout(None) as timeout, asyncio.TaskGroup() as tasks:
            tasks.create_task(billing.effects.call_async("own-id", "charge", charge, in_doubt=SAME_KEY))
        session.add(Order(name=billing.name))

    assert billing.run(pay, "valid", "invalid") == {"applied": 1, "dropped": 1}
    assert len(billing.charges) == count_orders(reader, billing.name) == 1


@on_postgres_and_mysql
@pytest.mark.parametrize(("dropped", "outcome"), [(Exception, "dead"), (EffectInDoubtError, "dropped")])
def test_only_an_entry_for_the_exact_error_drops_a_manual_effect(
    engine: Engine, dropped: type[Exception], outcome: str
) -> None:
    billing = Billing(engine, dropped)

    def pay(event: Received[dict[str, str]]) -> None:
        billing.effects.call(event, "charge", billing.charge)

    assert billing.run(pay, "e-1") == {outcome: 1}


@on_drivers("sqlite-pysqlite", "postgres-psycopg", "mysql-pymysql")
def test_an_event_is_still_dropped_if_its_own_calls_have_an_outcome(engine: Engine) -> None:
    billing = Billing(engine)
    errors = {"refused": EffectRefusedError("declined"), "not-done": EffectNotDoneError("down")}
    other_effects = Effects("another consumer", engine)

    def pay(event: Received[dict[str, str]]) -> None:
        def charge(_key: str) -> None:
            if event.payload["case"] in errors:
                raise errors[event.payload["case"]]

        billing.effects.call(event, "charge", charge)
        Context().run(other_effects.call, event, "charge", billing.charge)  # It times out, outside this attempt.

    assert billing.run(pay, "done", *errors) == {"dropped": 3}


@on_drivers("postgres-psycopg")
@pytest.mark.parametrize(("problem", "outcome"), [("no privilege", "dropped"), ("no connection", "applied")])
def test_an_event_is_kept_if_its_effects_cannot_be_read_unless_the_user_cannot_have_any(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, problem: str, outcome: str
) -> None:
    def fail_to_read(connection: Connection, **_: str) -> None:
        if problem == "no connection":
            raise OperationalError(None, None, Exception("password authentication failed"))
        connection.exec_driver_sql("DO $$ BEGIN RAISE insufficient_privilege; END $$")

    def fail_once(event: Received[Any]) -> None:
        if event.attempt == 1:
            raise ValueError("no call")

    monkeypatch.setattr(failure_handling, "find_steps_in_doubt", fail_to_read)
    assert Billing(engine).run(fail_once, "e-1") == {outcome: 1}
