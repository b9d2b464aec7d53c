"""A connection for tools: each call waits for its answer, up to a deadline."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

from pillarbox.brokers.loop_thread import LoopThread
from pillarbox.brokers.nats.connection import Connection, connect
from pillarbox.brokers.nats.url import parse_nats_url
from pillarbox.errors import BrokerUnavailableError

T = TypeVar("T")


class Requests:
    """Connects when it is first asked; ``name`` is what the server shows for it."""

    def __init__(self, url: str, name: str, deadline: float) -> None:
        self.url = parse_nats_url(url)
        self._name = name
        self._deadline = deadline
        self._loop = LoopThread(f"pillarbox-nats-{name}")
        self._connection: Connection | None = None

    def connection(self) -> Connection:
        """Raises BrokerUnavailableError (PB-005) or AccessDeniedError (PB-008)."""
        if self._connection is None:
            seconds = self._deadline / (2 * len(self.url.hosts))
            self._connection = self.wait(connect(self.url, f"pillarbox {self._name}", first=0, seconds=seconds))
        return self._connection

    def api(self, subject: str, question: object, *, missing: bool = False) -> dict[str, Any]:
        """JetStream's answer; with ``missing``, also one that says that there is no such thing."""
        found = self.wait(self.connection().ask(subject, question, self._deadline / 2))
        error = found.get("error")
        if error is not None and not (missing and error["code"] == 404):
            raise BrokerUnavailableError(f"NATS at {self.url.redacted} refused {subject}: {error.get('description')}.")
        return found

    def wait(self, work: Coroutine[Any, Any, T]) -> T:
        """Run it on the connection's loop."""
        try:
            return self._loop.ask(work, self._deadline)
        except TimeoutError as error:
            raise BrokerUnavailableError(f"NATS at {self.url.redacted} did not answer in time.") from error

    def close(self) -> None:
        """Close the connection."""
        connection, self._connection = self._connection, None
        self._loop.stop(connection.farewell() if connection is not None else None)
