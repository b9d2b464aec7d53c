"""A psycopg connection with a client-side timeout and optional binary results.

By default, psycopg waits forever for a server that is frozen but still connected. It also fetches rows as text, which
is slow for payloads because they are encoded in hexadecimal.
"""

from __future__ import annotations

import inspect
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, Final, TypeVar

import psycopg
from sqlalchemy import Connection

from pillarbox.errors import ConfigError
from pillarbox.support.process.dependencies import private_api

T = TypeVar("T")
_TIMEOUT_CHECK_INTERVAL: Final = 0.5

# `Connection.wait` is not documented. If psycopg renamed it, the override below would silently have no effect.
with private_api("psycopg", "time out on a frozen database"):
    _ = inspect.signature(psycopg.Connection.wait).parameters["interval"]


class RelayConnection(psycopg.Connection[Any]):
    """A connection that closes and raises OperationalError if a response takes over ``response_timeout`` seconds."""

    response_timeout: float = 30.0
    binary_rows: bool = False

    def wait(self, gen: Any, *args: Any, **kwargs: Any) -> Any:
        """Run one exchange with the server. psycopg resumes ``gen`` at least every ``interval`` seconds."""
        kwargs.setdefault("interval", _TIMEOUT_CHECK_INTERVAL)
        return super().wait(self.apply_timeout(gen), *args, **kwargs)

    def cursor(self, *args: Any, **kwargs: Any) -> Any:
        """Return a cursor, which fetches binary results while ``binary_rows`` is set."""
        if self.binary_rows:
            kwargs.setdefault("binary", True)
        return super().cursor(*args, **kwargs)

    def apply_timeout(self, exchange: Generator[Any, Any, T]) -> Generator[Any, Any, T]:
        deadline = time.monotonic() + self.response_timeout
        try:
            wait_for = next(exchange)
            while True:
                ready = yield wait_for
                if not ready and time.monotonic() > deadline:
                    self.pgconn.finish()  # The protocol's state is unknown, so the connection must not be reused.
                    raise psycopg.OperationalError(f"no answer from the server within {self.response_timeout:g} s")

                wait_for = exchange.send(ready)
        except StopIteration as finished:
            result: T = finished.value
            return result


def connect(response_timeout: float, *args: Any, **kwargs: Any) -> RelayConnection:
    """Open a `RelayConnection` with the arguments of ``psycopg.connect``."""
    connection = RelayConnection.connect(*args, **kwargs)
    connection.response_timeout = response_timeout
    return connection


def add_timeout(connection: Any, response_timeout: float) -> None:
    """Make a psycopg connection that the application has opened a `RelayConnection`."""
    while hasattr(connection, "__wrapped__"):  # ddtrace and New Relic return a proxy.
        connection = connection.__wrapped__

    if not isinstance(connection, psycopg.Connection):
        raise ConfigError(
            f"The engine's creator returned a {type(connection).__name__}, on which Pillarbox cannot set a timeout.",
            fix="Return a psycopg.Connection, or a proxy that has one as its __wrapped__ attribute.",
        )

    connection.__class__ = _extend_class(type(connection))  # type: ignore[arg-type]
    connection.response_timeout = response_timeout  # type: ignore[attr-defined]


@cache
def _extend_class(original: type) -> type:
    """Return a subclass of both `RelayConnection` and the application's connection class."""
    if issubclass(original, RelayConnection):
        return original
    return type(original.__name__, (RelayConnection, original), {})


@contextmanager
def binary_rows(connection: Connection) -> Iterator[None]:
    """Fetch binary results inside the block, if the connection is a `RelayConnection`."""
    driver_connection = connection.connection.driver_connection
    if not isinstance(driver_connection, RelayConnection):
        yield
        return

    driver_connection.binary_rows = True
    try:
        yield
    finally:
        driver_connection.binary_rows = False
