"""An event loop on a thread of its own, for what knows no threads. Nobody waits for it without a deadline."""

from __future__ import annotations

import asyncio
import os
import random
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from typing import Any, ClassVar, Final, TypeVar

from pillarbox.brokers import retries
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.db.outages import OutageTracker
from pillarbox.errors import BrokerUnavailableError, PillarboxError, UsedAfterForkError
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.loop")

T = TypeVar("T")


class LoopThread:
    """Started with the first call. Not to be used across a fork (PB-028): the thread stays with the parent."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._start = threading.Lock()
        self._pid = os.getpid()
        self._stopped = False
        self._ended = False

    def ask(self, work: Coroutine[Any, Any, T], seconds: float) -> T:
        """Run it there and return its result; after ``seconds`` it is cancelled and TimeoutError raised."""
        asked = self.start(work)
        try:
            return asked.result(seconds)
        except TimeoutError:
            asked.cancel()
            raise

    def start(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Run it there; the future can be cancelled."""
        try:
            self._living()
        except BaseException:
            work.close()
            raise
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def tell(self, function: Callable[..., object], *arguments: object) -> None:
        """Call it there, soon."""
        self._living()
        self._loop.call_soon_threadsafe(function, *arguments)

    def stop(self, farewell: Coroutine[Any, Any, object] | None = None, seconds: float = 3.0) -> None:
        """Run ``farewell`` for at most ``seconds``, cancel what is left and end the thread. Twice is no error."""
        if self._stopped or self._thread.ident is None or os.getpid() != self._pid:
            if farewell is not None:
                farewell.close()
            if os.getpid() == self._pid and not self._thread.is_alive():
                self._loop.close()
            self._stopped = True
            return
        self._stopped = True
        if farewell is not None:
            with suppress(TimeoutError, OSError):  # the other end does not play along: then without it
                asyncio.run_coroutine_threadsafe(farewell, self._loop).result(seconds)
        self._ended = True
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(seconds)

    def _living(self) -> None:
        if os.getpid() != self._pid:
            raise UsedAfterForkError(f"{self._name} was made in another process (before a fork).")
        with self._start:
            if self._stopped:
                raise RuntimeError(f"{self._name} was closed")
            if self._thread.ident is None:
                self._thread.start()

    def _run(self) -> None:
        try:
            while not self._ended:
                try:
                    self._loop.run_forever()
                except (SystemExit, KeyboardInterrupt) as error:
                    # asyncio lets them end the loop, too: all other tasks would stand still, and nobody would know.
                    _log.error("a task of %s raised %r", self._name, error)
            left = asyncio.all_tasks(self._loop)
            for task in left:
                task.cancel()
            if left:
                self._loop.run_until_complete(asyncio.wait(left, timeout=1.0))
        finally:
            self._loop.close()


# JOINED For brokers whose client wants an event loop: it runs on a thread of its own, so that a handler may take its
# time. JOINED
# JOINED The subscription is set up again after each loss.
_log = get_logger("pillarbox.consumer")

CLOSE_SECONDS: Final = 6.0


class ThreadedSource(ABC):
    """The half of a :class:`~pillarbox.ports.Source` that such brokers share. ``broker`` is what errors call it.

    ``deadline`` (seconds) bounds each wait for the broker.
    """

    failures: ClassVar[tuple[type[Exception], ...]]
    """What the client raises in an outage."""

    def __init__(self, broker: str, consumer: str, deadline: float) -> None:
        self.consumer = consumer
        self.deadline = deadline
        self._broker = broker
        self._waiting = OutageTracker(_log, f"consumer {consumer}", broker, time.monotonic)
        self._loop = LoopThread(f"pillarbox-{broker.split()[0].lower()}-{consumer}")
        self._arrived: deque[IncomingMessage] = deque()  # as long as the prefetch limits at most
        self.arrived_bytes = 0
        self._changed = threading.Condition()
        self._opened: Future[None] = Future()
        self._serving: Future[None] | None = None
        self._task: asyncio.Task[None] | None = None

    def open(self) -> None:
        """Subscribe; raises SourceMissingError (PB-042), BrokerUnavailableError (PB-005), AccessDeniedError (PB-008) or InvalidConsumerError
        (PB-041)."""
        self._serving = self._loop.start(self._serve())
        wait([self._opened, self._serving], 6 * self.deadline, FIRST_COMPLETED)
        if not self._opened.done():
            self._raise_if_ended()
            raise BrokerUnavailableError(f"{self._broker} did not answer in time.")
        self._opened.result()

    def poll(self, timeout: float, limit: int) -> list[IncomingMessage]:
        """What has arrived; deliveries go on in the other thread."""
        self._raise_if_ended()
        until = time.monotonic() + timeout
        with self._changed:
            while limit == 0 or not self._arrived:
                left = until - time.monotonic()
                if left <= 0:
                    return []
                self._changed.wait(left)
            found = [self._arrived.popleft() for _ in range(min(limit, len(self._arrived)))]
            self.arrived_bytes -= sum([len(incoming.body) for incoming in found])
            return found

    @property
    def outage_reason(self) -> str:
        """Why it has no subscription now; empty while it has one."""
        return self._waiting.reason

    def ask(self, work: Coroutine[Any, Any, T]) -> T:
        """Run it in the loop and return its result; BrokerUnavailableError (PB-005) when that takes far too long."""
        try:
            return self._loop.ask(work, 2 * self.deadline + 5.0)
        except TimeoutError as error:
            raise BrokerUnavailableError(f"{self._broker} did not answer in time.") from error

    def close(self) -> None:
        """Give back what is not finished, close what is open, and end the thread."""
        self._loop.stop(self._end(), CLOSE_SECONDS)

    def _raise_if_ended(self) -> None:
        if self._serving is not None and self._serving.done():
            raise RuntimeError(f"The thread of the {self._broker} connection has ended.") from self._serving.exception()

    # In the loop ------------------------------------------------------------------------------------------------------

    @abstractmethod
    async def subscribe(self) -> None:
        """Connect and set up."""

    @abstractmethod
    async def until_lost(self) -> str:
        """Let messages come; returns why they do no more."""

    @abstractmethod
    async def leave(self) -> None:
        """Let go of the connection, whatever state it is in."""

    @abstractmethod
    def explain(self, error: Exception) -> PillarboxError:
        """One of ``failures``, in our words."""

    async def unsubscribe(self) -> None:
        """The last thing to do, however it ends."""
        await self.leave()

    async def close_others(self) -> None:  # noqa: B027 - most have nothing else
        """What is open besides the subscription."""

    def deliver(self, incoming: IncomingMessage) -> None:
        """A message has arrived."""
        with self._changed:
            self._arrived.append(incoming)
            self.arrived_bytes += len(incoming.body)
            self._changed.notify()

    def forget(self) -> None:
        """What has arrived went back to the broker."""
        with self._changed:
            self._arrived.clear()
            self.arrived_bytes = 0

    async def _serve(self) -> None:
        """Stay subscribed until cancelled. Only the first attempt may fail."""
        self._task = asyncio.current_task()
        failures: tuple[type[Exception], ...] = (*self.failures, PillarboxError)
        tries = 0
        try:
            while True:
                try:
                    await self.subscribe()
                    tries = 0
                    self._waiting.record_success()
                    if not self._opened.done():
                        self._opened.set_result(None)
                    why = await self.until_lost()
                    self._waiting.record_failure(f"the subscription was lost: {why}", 0.0)
                except failures as failure:
                    error = failure if isinstance(failure, PillarboxError) else self.explain(failure)
                    if not self._opened.done():
                        await self.leave()
                        self._opened.set_exception(error)
                        return
                    self._waiting.record_failure(error, 0.0)
                await self.leave()
                tries += 1
                await asyncio.sleep(retries.OUTAGE_RETRY.delay(tries, random.random()))
        finally:
            await self.unsubscribe()

    async def _end(self) -> None:
        if self._task is not None:
            self._task.cancel()
        await self.close_others()  # both say goodbye at the same time
        if self._task is not None:
            await asyncio.wait([self._task])
