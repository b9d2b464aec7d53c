"""`Effects` makes each call, or fails the event. It never hands a call the result of a different one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import Engine, select
from sqlalchemy.ext.asyncio import AsyncEngine

from pillarbox import Consumer, FailurePolicy, Received, RetryPolicy
from pillarbox.db.schema import inbox_parked
from pillarbox.effects import SAME_KEY, Effects
from pillarbox.errors import ConfigError, DuplicateStepError, EffectNotDoneError, EffectRefusedError
from tests.support.brokers.memory_source import MemoryBroker
from tests.support.outbox.shop import on_drivers, unique_order_name

on_postgres = on_drivers("postgres-psycopg")


class Mailer:
    """A consumer that would drop each failed event, and tries twice."""

    def __init__(self, engine: Engine | AsyncEngine) -> None:
        self.broker = MemoryBroker()
        failures = FailurePolicy(on_error={Exception: "drop"}, retry=RetryPolicy(base=0.01, cap=0.01, max_attempts=2))
        self.consumer = Consumer(
            unique_order_name(), database=engine, broker=self.broker.resolved, sources=["orders"], failures=failures
        )
        self.effects = self.consumer.effects
        self.keys: list[str] = []

    def run(self, *handlers: Callable[..., Any], atomic: bool = False) -> str:
        """Handle one event, and return how it ended."""
        for handler in handlers:
            self.consumer.on("order.placed", atomic=atomic)(handler)

        headers = {"id": "e-1", "eventType": "order.placed", "occurredAt": "2026-01-01T00:00:00Z"}
        self.broker.publish("orders", b"{}", headers)
        stats = self.consumer.stats
        with self.consumer.start() as running:
            running.wait_until(lambda: stats.applied or stats.dropped or stats.dead, 30)
        return next(outcome for outcome in ("applied", "dropped", "dead") if getattr(stats, outcome))

    def read_dead_letter(self, engine: Engine) -> Any:
        with engine.connect() as connection:
            return connection.execute(select(inbox_parked).where(inbox_parked.c.consumer == self.consumer.name)).one()


@on_postgres
@pytest.mark.parametrize("atomic", [False, True])
def test_one_step_name_in_a_loop_makes_a_dead_letter_even_if_the_error_is_caught(engine: Engine, atomic: bool) -> None:
    mailer = Mailer(engine)

    def notify(event: Received) -> None:
        for _ in range(3):
            with suppress(Exception):
                mailer.effects.call(event, "send", mailer.keys.append)

    assert mailer.run(notify, atomic=atomic) == "dead"
    letter = mailer.read_dead_letter(engine)
    assert "PB-068" in letter.error
    assert (letter.attempts, len(mailer.keys)) == (1, 1)
    assert not letter.succeeded_handlers, "a replay must run the corrected handler"


@on_postgres
def test_two_handlers_of_an_event_cannot_share_a_step_name(engine: Engine) -> None:
    mailer = Mailer(engine)

    def email(event: Received) -> None:
        mailer.effects.call(event, "send", mailer.keys.append)

    def sms(event: Received) -> None:
        mailer.effects.call(event, "send", mailer.keys.append)

    assert mailer.run(email, sms) == "dead"


@on_drivers("postgres-asyncpg", fixture="async_engine")
def test_concurrent_calls_cannot_share_a_step_name(async_engine: AsyncEngine) -> None:
    mailer = Mailer(async_engine)

    async def notify(event: Received) -> None:
        calls = [mailer.effects.call_async(event, "send", send, in_doubt=SAME_KEY) for _ in range(2)]
        await asyncio.gather(*calls, return_exceptions=True)

    async def send(key: str) -> None:
        mailer.keys.append(key)

    assert mailer.run(notify) == "dead"
    assert len(mailer.keys) == 1


@on_postgres
def test_a_handler_can_retry_a_failed_call(engine: Engine) -> None:
    mailer = Mailer(engine)

    def send(key: str) -> None:
        mailer.keys.append(key)
        if len(mailer.keys) == 1:
            raise TimeoutError

    def notify(event: Received) -> None:
        try:
            mailer.effects.call(event, "send", send, in_doubt=SAME_KEY)
        except TimeoutError:
            mailer.effects.call(event, "send", send, in_doubt=SAME_KEY)

    assert mailer.run(notify) == "applied"
    assert len(mailer.keys) == 2


@on_postgres
def test_a_consumer_cannot_use_the_effects_of_another(engine: Engine) -> None:
    first, second, third = Mailer(engine), Mailer(engine), Mailer(engine)

    assert first.run(lambda event: first.effects.call(event, "send", first.keys.append)) == "applied"
    assert second.run(lambda event: second.effects.call(event, "send", first.keys.append)) == "applied"
    assert third.run(lambda event: first.effects.call(event, "send", first.keys.append)) == "dead"
    assert len(set(first.keys)) == 2
    assert f"uses the Effects of {first.consumer.name!r}" in third.read_dead_letter(engine).error


@on_postgres
def test_a_saga_outside_a_handler_cannot_repeat_a_step_name(engine: Engine) -> None:
    with Effects("billing", engine).steps(unique_order_name()) as steps:
        steps.call("charge", str)
        with pytest.raises(DuplicateStepError):
            steps.call("charge", str)


@pytest.mark.matrix("once")
@on_drivers("postgres-psycopg", "mysql-pymysql")
@pytest.mark.parametrize("failing_call", ["ship", "refund"])
def test_a_saga_does_not_abort_while_it_skips_a_step_that_needs_an_undo(engine: Engine, failing_call: str) -> None:
    effects = Effects("billing", engine)
    event = unique_order_name()
    calls: list[str] = []

    def call(name: str) -> None:
        calls.append(name)
        if name == failing_call and calls.count(name) == 1:
            raise EffectNotDoneError("down")
        if name == "ship":
            raise EffectRefusedError("no carrier")

    def handle(*, is_first: bool = False, charges: bool = True) -> None:
        if is_first:  # Neither call has an undo, so later attempts may skip them.
            effects.call(event, "log", str)

        with effects.steps(event) as steps:
            if is_first:
                steps.call("quote", str)
            if charges:
                steps.call("charge", lambda key: call("charge"), undo=lambda key, result: call("refund"))
            steps.call("ship", lambda key: call("ship"))

    with pytest.raises(EffectNotDoneError):
        handle(is_first=True)
    with pytest.raises(ConfigError, match="skipped the finished step 'charge'"):
        handle(charges=False)
    with pytest.raises(EffectRefusedError):
        handle()
    with pytest.raises(EffectRefusedError):
        handle(charges=False)  # The charge is undone.

    assert (calls.count("charge"), calls[-1], len(calls)) == (1, "refund", 4)
