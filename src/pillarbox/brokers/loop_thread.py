"""Broker connections that run on a background thread: an event loop, and base classes that reconnect."""

from __future__ import annotations

import asyncio
import os
import random
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from typing import Any, ClassVar, Final, Generic, Protocol, TypeVar

from pillarbox.brokers.consuming import FetchLeases, IncomingMessage
from pillarbox.brokers.gaps import GapLog
from pillarbox.brokers.publishing import BrokerIdentity, Publisher, check_not_forked
from pillarbox.db.outages import OutageTracker
from pillarbox.errors import BrokerUnavailableError, PillarboxError
from pillarbox.events.queue_traits import QueueTraits
from pillarbox.support.config import retry
from pillarbox.support.process.background_work import create_thread
from pillarbox.support.process.health import HealthCause
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.brokers")

T = TypeVar("T")
H = TypeVar("H")


class LoopThread:
    """An event loop on its own thread, which starts on first use. It cannot be used after a fork (PB-028)."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._loop = asyncio.SelectorEventLoop()
        self._thread = create_thread(target=self._run, name=name, daemon=True)
        self._start_lock = threading.Lock()
        self._pid = os.getpid()
        self._stopped = False  # stop() was called, so no new work is accepted
        self._may_exit = False  # stop() has finished its cleanup

    @property
    def alive(self) -> bool:
        """False once the thread has been started and has ended."""
        with self._start_lock:  # without the lock, a thread that is still starting could appear to have ended
            return self._thread.ident is None or self._thread.is_alive()

    def get_loop(self) -> asyncio.AbstractEventLoop:
        """Start the thread if necessary, and return its loop."""
        self._ensure_started()
        return self._loop

    def run(self, coroutine: Coroutine[Any, Any, T], seconds: float) -> T:
        """Run a coroutine and return its result. After ``seconds``, cancel it and raise TimeoutError."""
        future = self.start(coroutine)
        try:
            return future.result(seconds)
        except TimeoutError:
            future.cancel()
            raise

    def start(self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Schedule a coroutine and return a future that can cancel it."""
        try:
            self._ensure_started()
        except BaseException:
            coroutine.close()
            raise
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def call_soon(self, function: Callable[..., object], *arguments: object) -> None:
        """Schedule a function call on the loop's thread."""
        self._ensure_started()
        self._loop.call_soon_threadsafe(function, *arguments)

    def stop(self, cleanup: Coroutine[Any, Any, object] | None = None, seconds: float = 3.0) -> None:
        """Run ``cleanup`` for at most ``seconds``, cancel all remaining tasks, and end the thread. Idempotent."""
        if self._stopped or self._thread.ident is None or os.getpid() != self._pid:
            if cleanup is not None:
                cleanup.close()
            if os.getpid() == self._pid and not self._thread.is_alive():
                self._loop.close()

            self._stopped = True
            return

        self._stopped = True
        if cleanup is not None:
            with suppress(TimeoutError, OSError):  # stop even if the server does not respond
                asyncio.run_coroutine_threadsafe(cleanup, self._loop).result(seconds)

        self._may_exit = True
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(seconds)

    def _ensure_started(self) -> None:
        check_not_forked(self._pid, self._name)
        with self._start_lock:
            if self._stopped:
                raise RuntimeError(f"{self._name} was closed")
            if self._thread.ident is None:
                self._thread.start()

    def _run(self) -> None:
        try:
            while not self._may_exit:
                try:
                    self._loop.run_forever()
                except (SystemExit, KeyboardInterrupt) as error:
                    # asyncio lets these exceptions stop the loop, which would silently stall all other tasks.
                    _log.error("a task of %s raised %r", self._name, error)

            tasks = asyncio.all_tasks(self._loop)
            for task in tasks:
                task.cancel()
            if tasks:
                self._loop.run_until_complete(asyncio.wait(tasks, timeout=1.0))
        finally:
            self._loop.close()


async def connect_to_any(
    hosts: Iterable[H], connect: Callable[[H], Awaitable[T]], errors: tuple[type[Exception], ...]
) -> T:
    """Try the hosts of a cluster in turn, and return the first connection. If all fail, raise the last error."""
    last_error: Exception = OSError("no host to connect to")
    for host in hosts:
        try:
            return await connect(host)
        except errors as error:
            last_error = error
    raise last_error


class ThreadedSession(Protocol):
    """A publisher's connection and its thread. It opens a lost connection again when it has messages to send."""

    @property
    def alive(self) -> bool:
        """False if the thread has ended."""
        ...

    def connect(self, timeout: float) -> None:
        """Wait for a connection. Raise a PillarboxError if it fails, or TimeoutError after ``timeout`` seconds."""
        ...

    def stop(self) -> None:
        """Close the connection and end the thread, within a few seconds."""
        ...


S = TypeVar("S", bound=ThreadedSession)


class ThreadedPublisher(Publisher, Generic[S]):
    """Base class for a `pillarbox.brokers.Publisher` whose connection runs on its own thread.

    It starts a session on first use, and starts another after ``close`` or if the session's thread has failed. It is
    thread-safe, but cannot be used after a fork (PB-028). ``broker`` is the broker's name and address for errors, and
    ``timeout`` limits each call, in seconds.
    """

    def __init__(self, broker: str, identity: BrokerIdentity, timeout: float) -> None:
        self._broker = broker
        self._identity = identity
        self._timeout = timeout
        self._pid = os.getpid()
        self._session: S | None = None
        self._session_lock = threading.Lock()

    @abstractmethod
    def _start_session(self, timeout: float) -> S:
        """Return a new session that abandons a batch after ``timeout`` seconds."""

    def open(self) -> None:
        """Connect, or raise BrokerUnavailableError (PB-005) or AccessDeniedError (PB-008)."""
        try:
            self._ensure_session().connect(self._timeout)
        except TimeoutError as error:
            raise BrokerUnavailableError(f"{self._broker} does not answer within {self._timeout:g} s.") from error

    def identity(self) -> BrokerIdentity:
        """Return the broker's addresses, and the cluster name and version that it last reported."""
        return self._identity

    def close(self) -> None:
        if os.getpid() != self._pid:  # the session's thread does not exist in a forked child
            return

        with self._session_lock:
            session, self._session = self._session, None
        if session is not None:
            session.stop()

    def _on_connected(self, cluster_name: str, version: str, instance_id: str = "") -> None:
        self._identity = self._identity._replace(cluster_id=cluster_name, version=version, instance_id=instance_id)

    def _ensure_session(self) -> S:
        check_not_forked(self._pid, f"The publisher for {self._broker}")
        with self._session_lock:
            if self._session is None or not self._session.alive:
                # Only the session knows why a message failed, so it must time out shortly before its caller does.
                self._session = self._start_session(0.95 * self._timeout)
            return self._session


_consumer_log = get_logger("pillarbox.consumer")

CLOSE_SECONDS: Final = 6.0
LEASE_CHECK_SECONDS: Final = 0.2
_FIRST_LEASE_WAIT_SECONDS: Final = 2.0


class ThreadedSource(ABC):
    """Base class for a `pillarbox.brokers.Source` whose client library needs an event loop.

    The loop runs on its own thread, so that a slow handler does not stall the connection. After a connection is lost,
    the source subscribes again with backoff. ``broker`` is the broker's name for errors and logs, and ``timeout``
    limits each request, in seconds.
    """

    client_errors: ClassVar[tuple[type[Exception], ...]]
    """The exceptions that the client library raises during an outage."""

    def __init__(self, broker: str, consumer: str, timeout: float) -> None:
        self.consumer = consumer
        self.timeout = timeout
        self.gaps = GapLog(consumer)
        self.leases: FetchLeases | None = None  # None for competing consumers
        self.traits: dict[str, QueueTraits] = {}
        self.blocked: dict[str, str] = {}  # why a leased queue cannot be read yet
        self._broker = broker
        self._outage = OutageTracker(_consumer_log, f"consumer {consumer}", broker, time.monotonic)
        self._loop = LoopThread(f"pillarbox-{broker.split()[0].lower()}-{consumer}")

        self._buffer: deque[IncomingMessage] = deque()  # bounded by the broker's prefetch limit
        self.buffered_bytes = 0
        self._changed = threading.Condition()
        self._first_attempt: Future[None] = Future()
        self._serve_future: Future[None] | None = None
        self._serve_task: asyncio.Task[None] | None = None

    def keep_order(self, leases: FetchLeases) -> None:
        """Implement `CompetingSource`."""
        self.leases = leases

    def open(self) -> None:
        """Subscribe, and raise the error if the first attempt fails."""
        self._serve_future = self._loop.start(self._serve())
        wait([self._first_attempt, self._serve_future], timeout=6 * self.timeout, return_when=FIRST_COMPLETED)
        if not self._first_attempt.done():
            self._raise_if_ended()
            raise BrokerUnavailableError(f"{self._broker} did not answer in time.")

        self._first_attempt.result()

    def poll(self, timeout: float, limit: int) -> list[IncomingMessage]:
        """Return up to ``limit`` received messages. If there are none, or ``limit`` is 0, wait up to ``timeout``."""
        self._raise_if_ended()

        with self._changed:
            self._changed.wait_for(lambda: limit and self._buffer, timeout)
            messages = [self._buffer.popleft() for _ in range(min(limit, len(self._buffer)))]
            self.buffered_bytes -= sum([len(incoming.body) for incoming in messages])
            return messages

    @property
    def outage_cause(self) -> HealthCause | None:
        return self._outage.health_cause

    @property
    def outage_reason(self) -> str:
        """The reason why the source is not subscribed, or an empty string if it is."""
        return self._outage.reason or next(iter(self.blocked.copy().values()), "")

    def run_in_loop(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop's thread and return its result. Raise BrokerUnavailableError if it hangs."""
        try:
            return self._loop.run(coroutine, 2 * self.timeout + 5.0)
        except TimeoutError as error:
            raise BrokerUnavailableError(f"{self._broker} did not answer in time.") from error

    def close(self) -> None:
        """Return unacknowledged messages to the broker, close the connections, and end the thread."""
        self._loop.stop(self._shut_down(), CLOSE_SECONDS)

    def _raise_if_ended(self) -> None:
        if self._serve_future is not None and self._serve_future.done():
            raise RuntimeError(
                f"The thread of the {self._broker} connection has ended."
            ) from self._serve_future.exception()

    # The following methods run on the loop's thread.

    @abstractmethod
    async def subscribe(self) -> None:
        """Connect and subscribe."""

    @abstractmethod
    async def receive_until_lost(self) -> str:
        """Receive messages until the subscription is lost, and return the reason."""

    @abstractmethod
    async def disconnect(self) -> None:
        """Close the connection, whatever its state."""

    @abstractmethod
    def translate_error(self, error: Exception) -> PillarboxError:
        """Convert one of ``client_errors`` to a Pillarbox error."""

    async def unsubscribe(self) -> None:
        """End the subscription permanently. Called when the source stops for any reason."""
        await self.disconnect()

    async def request_leases(self, queues: Collection[str]) -> None:
        """Ask for these leases, release all others, and wait briefly for the answer."""
        leases = self.leases
        if leases is None:
            return

        leases.request(queues)

        deadline = time.monotonic() + _FIRST_LEASE_WAIT_SECONDS
        for queue in queues:
            while not (leases.is_held(queue) or leases.is_taken(queue)) and time.monotonic() < deadline:
                await asyncio.sleep(0.005)

    def deliver(self, incoming: IncomingMessage) -> None:
        """Buffer a received message for ``poll``."""
        with self._changed:
            self._buffer.append(incoming)
            self.buffered_bytes += len(incoming.body)
            self._changed.notify()

    def drop_buffered(self) -> None:
        """Discard the buffered messages, because the broker will redeliver them."""
        with self._changed:
            self._buffer.clear()
            self.buffered_bytes = 0

    async def _serve(self) -> None:
        """Stay subscribed until cancelled. Only a failure of the first attempt is reported to ``open``."""
        self._serve_task = asyncio.current_task()
        client_errors: tuple[type[Exception], ...] = (*self.client_errors, PillarboxError)
        consecutive_failures = 0
        try:
            while True:
                try:
                    await self.subscribe()
                    consecutive_failures = 0
                    self._outage.record_success()
                    if not self._first_attempt.done():
                        self._first_attempt.set_result(None)

                    reason = await self.receive_until_lost()
                    self._outage.record_failure(f"the subscription was lost: {reason}", 0.0)
                except client_errors as failure:
                    error = failure if isinstance(failure, PillarboxError) else self.translate_error(failure)
                    if not self._first_attempt.done():
                        await self.disconnect()
                        self._first_attempt.set_exception(error)
                        return

                    self._outage.record_failure(error, 0.0)

                await self.disconnect()
                await self.request_leases(())  # Another process may still reach the broker.
                consecutive_failures += 1
                await asyncio.sleep(retry.OUTAGE_RETRY.delay(consecutive_failures, random.random()))
        finally:
            await self.unsubscribe()

    async def _shut_down(self) -> None:
        if self._serve_task is not None:
            self._serve_task.cancel()
            await asyncio.wait([self._serve_task])
