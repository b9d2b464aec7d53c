"""Runs the consumer conformance suites with async handlers, by wrapping each synchronous handler in a coroutine."""

import asyncio
import inspect
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar, get_type_hints
from uuid import uuid4

from sqlalchemy import Connection, Engine
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pillarbox import Consumer
from pillarbox.db.connections.consumer_engine import consumer_async_engine
from pillarbox_lab.conformance.consumer_harness import QUICK_RETRY, ConsumerHarness, to_consumer_arguments

H = TypeVar("H", bound=Callable[..., object])


class AsyncWrappingConsumer(Consumer):
    """A consumer that wraps each synchronous handler in an async handler with the same parameters."""

    def on(self, event_type: type | str, *, atomic: bool | None = None) -> Callable[[H], H]:
        return self._wrapping(super().on(event_type, atomic=atomic))

    def on_batch(self, event_type: type | str, *, atomic: bool | None = None) -> Callable[[H], H]:
        return self._wrapping(super().on_batch(event_type, atomic=atomic))

    def on_dead_letter(self, function: H) -> H:
        return self._wrapping(super().on_dead_letter)(function)

    def _wrapping(self, register: Callable[[Any], Any]) -> Callable[[H], H]:
        def wrap(function: H) -> H:
            register(make_async_handler(function))
            return function

        return wrap


def make_async_handler(function: Callable[..., object]) -> Callable[..., object]:
    hints = get_type_hints(function)
    names = list(inspect.signature(function).parameters)
    (event_parameter,) = [name for name in names if hints[name] not in (Session, Connection)]

    async def wrapped(event: Any, session: AsyncSession) -> None:
        def run(sync: Session) -> None:
            arguments_by_type = {Session: lambda: sync, Connection: sync.connection}
            function(**{name: event if name == event_parameter else arguments_by_type[hints[name]]() for name in names})

        await session.run_sync(run)

    async def wrapped_without_session(event: Any) -> None:
        await asyncio.to_thread(function, event)  # The function may block until the test lets it continue.

    handler: Callable[..., object] = wrapped if len(names) > 1 else wrapped_without_session
    handler.__annotations__["event"] = hints[event_parameter]
    handler.__qualname__ = function.__qualname__
    return handler


@dataclass(slots=True)
class AsyncConsumerHarness(ConsumerHarness):
    """A harness whose consumers use an async engine. The assertions still read through the synchronous engine."""

    engine: AsyncEngine

    def consumer(self, name: str | None = None, **changes: Any) -> Consumer:
        arguments: dict[str, Any] = {
            "database": self.engine,
            "broker": self.under_test.broker,
            "sources": [self.source],
            "retry": QUICK_RETRY,
        }
        return AsyncWrappingConsumer(name or f"c-{uuid4().hex[:12]}", **to_consumer_arguments(arguments | changes))


def async_engine(database: Engine, drivername: str) -> AsyncEngine:
    url = database.url.set(drivername=drivername)
    if url.get_backend_name() == "postgresql":
        # An application's engine. The heartbeat would call the async connection hook of Pillarbox's own from a thread.
        return create_async_engine(url, pool_size=8)
    return consumer_async_engine(url.render_as_string(hide_password=False))
