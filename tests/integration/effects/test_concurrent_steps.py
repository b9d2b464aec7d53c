"""A saga charges a card, books a flight, and is refused by a hotel. Its event must not end without a refund."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncEngine

from pillarbox import Consumer, FailurePolicy, Received, RetryPolicy
from pillarbox.core.inbox.sql.operator_actions import Operator, act
from pillarbox.effects import Effects
from pillarbox.errors import ConfigError, EffectRefusedError
from pillarbox_lab.conformance.consumer_harness import make_message
from tests.support.brokers.memory_source import MemoryBroker
from tests.support.outbox.shop import on_drivers, unique_order_name

on_async_drivers = on_drivers("postgres-asyncpg", "mysql-asyncmy", fixture="async_engine")
WAIT = 30.0
UNDONE = ["charge", "flight", "undo flight", "undo charge"]

Step = Callable[[str], Awaitable[Any]]


class Trips:
    """A consumer that drops failed events. ``calls`` lists what the providers did for each ordering key."""

    def __init__(self, engine: Engine | AsyncEngine) -> None:
        name = unique_order_name()
        failures = FailurePolicy(on_error={Exception: "drop", ConfigError: "drop"}, retry=RetryPolicy(max_attempts=1))
        self.broker = MemoryBroker()
        self.consumer = Consumer(
            name, database=engine, broker=self.broker.resolved, sources=["trips"], failures=failures
        )
        self.effects = Effects(name, engine)
        self.calls: dict[str, list[str]] = defaultdict(list)

    def call_provider(self, key: str, action: str) -> None:
        if action == "hotel":
            raise EffectRefusedError("No rooms.")
        self.calls[key].append(action)

    async def book(self, key: str, form: Callable[[Step], Awaitable[None]]) -> None:
        async def step(name: str) -> None:
            await steps.call_async(
                name,
                lambda _: asyncio.to_thread(self.call_provider, key, name),
                undo=lambda *_: asyncio.to_thread(self.call_provider, key, f"undo {name}"),
            )

        async with self.effects.steps(key) as steps:
            await step("charge")
            await form(step)

    def assert_dead_until_corrected(self, engine: Engine, keys: list[str], correct: Callable[[], None]) -> None:
        messages = [make_message("trips", key=key) for key in keys]
        event_ids = [message.event_id for message in messages]
        for message in messages:
            self.broker.send(message)

        with self.consumer.start() as running:
            stats = self.consumer.stats
            running.wait_until(lambda: stats.applied + stats.dropped + stats.dead == len(keys), WAIT)
            assert stats.dead == len(keys)
            assert self.calls == {key: ["charge"] for key in keys}

            correct()
            with engine.begin() as connection:
                act(connection, self.consumer.name, event_ids, "replay", Operator("ann", "corrected"))
            running.wait_until(lambda: stats.applied == len(keys), WAIT)

        assert self.calls == dict.fromkeys(keys, UNDONE)


async def in_sequence(step: Step) -> None:
    await step("flight")
    await step("hotel")


async def with_timeout(step: Step) -> None:
    async with asyncio.timeout(WAIT):
        await in_sequence(step)


async def in_body_of_task_groups(step: Step) -> None:
    async with asyncio.TaskGroup(), asyncio.TaskGroup():
        await in_sequence(step)


async def in_tasks_of_group(step: Step) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(step("flight"))
        group.create_task(step("hotel"))


async def with_gather(step: Step) -> None:
    await asyncio.gather(step("flight"), step("hotel"))


async def with_ignored_errors(step: Step) -> None:
    await asyncio.gather(step("flight"), step("hotel"), return_exceptions=True)


async def with_step_after_ignored_errors(step: Step) -> None:
    await with_ignored_errors(step)
    await step("confirm")


@on_async_drivers
def test_steps_in_other_tasks_make_a_dead_letter_whose_replay_refunds(
    async_engine: AsyncEngine, reader: Engine
) -> None:
    trips = Trips(async_engine)
    mistakes = [in_tasks_of_group, with_gather, with_ignored_errors, with_step_after_ignored_errors]
    forms = {form.__name__: form for form in mistakes}

    @trips.consumer.on("thing.happened")
    async def book(event: Received) -> None:
        with suppress(EffectRefusedError):
            await trips.book(event.key, forms.get(event.key, in_sequence))

    trips.assert_dead_until_corrected(reader, list(forms), correct=forms.clear)


@pytest.mark.matrix("once")
@on_drivers("postgres-psycopg", "mysql-pymysql")
def test_steps_in_other_threads_make_a_dead_letter_whose_replay_refunds(engine: Engine) -> None:
    trips = Trips(engine)
    with_threads = {"trip-1", "trip-2"}

    @trips.consumer.on("thing.happened")
    def book(event: Received) -> None:
        def step(name: str) -> None:
            steps.call(
                name,
                lambda _: trips.call_provider(event.key, name),
                undo=lambda *_: trips.call_provider(event.key, f"undo {name}"),
            )

        with suppress(EffectRefusedError), trips.effects.steps(event) as steps, ThreadPoolExecutor() as pool:
            step("charge")
            for name in ("flight", "hotel"):
                if event.key in with_threads:
                    pool.submit(step, name)
                else:
                    step(name)

    trips.assert_dead_until_corrected(engine, list(with_threads), correct=with_threads.clear)


@on_async_drivers
def test_block_raises_a_caught_error_again_with_its_remedy(async_engine: AsyncEngine) -> None:
    with pytest.raises(ConfigError, match=r"(?s)'flight'.*asyncio\.timeout\(\)"):
        asyncio.run(Trips(async_engine).book("trip-1", with_ignored_errors))


@on_async_drivers
def test_refusal_in_nested_exception_groups_undoes_the_steps(async_engine: AsyncEngine) -> None:
    trips = Trips(async_engine)

    with pytest.raises(ExceptionGroup) as raised:
        asyncio.run(trips.book("trip-1", in_body_of_task_groups))

    assert raised.group_contains(EffectRefusedError)
    assert trips.calls["trip-1"] == UNDONE


@on_async_drivers
def test_aborted_async_saga_starts_no_step_in_a_later_delivery(async_engine: AsyncEngine) -> None:
    trips = Trips(async_engine)
    with pytest.raises(EffectRefusedError):
        asyncio.run(trips.book("trip-1", with_timeout))

    with pytest.raises(EffectRefusedError, match="No rooms"):
        asyncio.run(trips.book("trip-1", lambda step: step("train")))

    assert trips.calls["trip-1"] == UNDONE
