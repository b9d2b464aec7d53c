"""The interface of a task application, and the publisher through which a relay uses one."""

from __future__ import annotations

import queue
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, Final

from pillarbox.brokers.ordering import OUT_OF_TIME, publish_one_by_one
from pillarbox.brokers.publishing import BrokerIdentity, Confirmed, Outcome, Publisher, PublisherCapabilities, Rejected
from pillarbox.brokers.tasks.errors import cause_of_reply
from pillarbox.errors import AccessDeniedError, BrokerError, BrokerUnavailableError
from pillarbox.events.message import Message
from pillarbox.support.process.background_work import create_thread

_BATCH_SECONDS: Final = 1.0
"""Tasks are sent one at a time. After this time, the rest wait for the next batch, so that events get their turn."""

_CONNECT_SECONDS: Final = 120.0
"""The time for the application's client to try all its addresses. pika, for example, needs 15 s to skip one."""

_MAX_UNRESPONSIVE_CONNECTIONS: Final = 8

_Route = tuple[str, str | None]

Send = Callable[[Message], Outcome]
"""Sends one task and returns its outcome. It raises an exception if the connection fails."""


class TaskApplication(ABC):
    """A Celery application or a Dramatiq broker.

    Attributes:
        name: The first part of its tasks' destinations, such as ``celery:shop``.
        identity: The broker that it is configured for.
        problem: Why a relay must not send its tasks, and the remedy. Usually empty.
        is_tested: True if Pillarbox's tests show that this kind of broker has stored each task that counts as sent.
    """

    name: str
    identity: BrokerIdentity
    problem: str = ""
    is_tested: bool = False

    @abstractmethod
    def connect(self, timeout: float) -> AbstractContextManager[Send]:
        """Connect to the broker for the duration of a ``with`` block. ``timeout`` is the seconds for each answer."""

    def is_set_up_for_outbox(self) -> bool:
        """Return True if the application's own configuration shows that it will send tasks through the outbox."""
        return False

    def acknowledges_early(self) -> bool:
        """Return True if its workers, by default, acknowledge a task before they run it."""
        return False

    @abstractmethod
    def open_redis_client(self, timeout: float) -> AbstractContextManager[Any]:
        """Provide a redis-py client for the broker's primary server. The type of ``identity`` must be ``redis``."""


class TaskPublisher(Publisher):
    """Publishes the tasks of one application, and waits at most ``timeout`` seconds for each answer.

    The application configures its own client, which may have no timeout. So each connection has a thread, and the
    publisher stops waiting for that thread instead of relying on the client.

    Only `open` waits for longer, up to ``connect_timeout`` seconds. The relay calls it in the background.
    """

    capabilities = PublisherCapabilities(scheme="tasks", positions=False, headers=True)

    def __init__(self, application: TaskApplication, timeout: float, connect_timeout: float = _CONNECT_SECONDS) -> None:
        self._application = application
        self._timeout = timeout
        self._connect_timeout = connect_timeout
        self._connection: _Connection | None = None
        self._threads: list[threading.Thread] = []

    def identity(self) -> BrokerIdentity:
        return self._application.identity

    def open(self) -> None:
        self._connect(self._connect_timeout)

    def close(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            connection.close()

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        """Send the tasks. Once a queue has refused a task, its other tasks in this batch wait without being tried.

        Each refusal costs a new connection, so the backlog of a full queue would otherwise delay all other messages.
        """
        refusals: dict[_Route, Rejected] = {}

        def send_unless_refused(message: Message) -> Outcome:
            route = _route_of(message)
            if route in refusals:
                return refusals[route]

            outcome = self._send(message)
            if isinstance(outcome, Rejected) and outcome.scope != "event":
                refusals[route] = replace(outcome, certain=True)  # A task that was not tried never uses an attempt.
                self.close()  # The broker may have closed the channel or lost the queue. Declare the queue again.
            return outcome

        outcomes = publish_one_by_one(messages, unordered, send_unless_refused, _BATCH_SECONDS)
        return [
            refusals.get(_route_of(message), outcome) if outcome is OUT_OF_TIME else outcome
            for message, outcome in zip(messages, outcomes, strict=True)
        ]

    def _connect(self, timeout: float) -> _Connection:
        if self._connection is not None:
            return self._connection

        failure = f"{self._application.name} cannot connect to {self._application.identity}"
        self._threads = [thread for thread in self._threads if thread.is_alive()]
        if len(self._threads) >= _MAX_UNRESPONSIVE_CONNECTIONS:
            raise BrokerUnavailableError(
                f"{failure}: {len(self._threads)} earlier connections still wait for an answer."
                " If the broker is running, give its client a socket timeout and restart the relay."
            )

        connection = _Connection(self._application, self._timeout)
        self._threads.append(connection.thread)
        try:
            connection.open(timeout)
        except Exception as error:
            connection.close()
            if isinstance(error, BrokerError):
                raise

            error_class = AccessDeniedError if cause_of_reply(error) == "access-denied" else BrokerUnavailableError
            raise error_class(f"{failure}: {type(error).__name__}: {error}") from error

        self._connection = connection
        return connection

    def _send(self, message: Message) -> Outcome:
        connection = self._connect(self._timeout)
        try:
            return connection.send(message)
        except Exception:
            self.close()
            raise


def _route_of(message: Message) -> _Route:
    return message.destination, message.routing_key


class _Connection:
    """A connection to an application's broker, and the only thread that uses it."""

    def __init__(self, application: TaskApplication, timeout: float) -> None:
        self._application = application
        self._timeout = timeout
        self._messages: queue.SimpleQueue[Message | None] = queue.SimpleQueue()  # None ends the thread.
        self._answers: queue.SimpleQueue[Outcome | Exception] = queue.SimpleQueue()
        self.thread = create_thread(target=self._run, name="pillarbox-tasks", daemon=True)

    def open(self, timeout: float) -> None:
        self.thread.start()
        self._wait_for_answer(timeout)

    def send(self, message: Message) -> Outcome:
        self._messages.put(message)
        return self._wait_for_answer(self._timeout)

    def close(self) -> None:
        """Let the thread disconnect and end. Do not wait for that, because the broker may not respond."""
        self._messages.put(None)

    def _wait_for_answer(self, timeout: float) -> Outcome:
        try:
            answer = self._answers.get(timeout=timeout)
        except queue.Empty:
            raise TimeoutError(f"the broker did not respond within {timeout:g} s") from None

        if isinstance(answer, Exception):
            raise answer
        return answer

    def _run(self) -> None:
        try:
            with self._application.connect(self._timeout) as send:
                self._answers.put(Confirmed())  # This answers `open`.
                while (message := self._messages.get()) is not None:
                    self._answers.put(send(message))
        except Exception as error:  # noqa: BLE001 - raised again in the thread that waits for the answer
            self._answers.put(error)
