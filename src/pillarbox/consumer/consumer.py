"""The consumer as a user writes it."""

from __future__ import annotations

import random
import re
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, ClassVar, Final, TypeVar, overload

from sqlalchemy.engine import URL, Engine
from sqlalchemy.ext.asyncio import AsyncEngine

from pillarbox.brokers.sources import Broker, check_scheme, make_source, may_reach
from pillarbox.clock import Clock, SystemClock
from pillarbox.consumer.async_workers import AsyncWorkers
from pillarbox.consumer.crash_loop import keeps_restarting
from pillarbox.consumer.engine import consumer_async_engine, consumer_engine, is_async_url
from pillarbox.consumer.handler_signature import HandlerKind
from pillarbox.consumer.handlers import HandlerRegistry, make_handler
from pillarbox.consumer.health import Vitals, judge
from pillarbox.consumer.hints import HandlerDecorator
from pillarbox.consumer.inbox_connection import InboxConnection
from pillarbox.consumer.instruments import Instruments
from pillarbox.consumer.lifecycle import PauseFlag, Running, StopFlag, draining_signals
from pillarbox.consumer.poll_loop import POLL_SECONDS, PollLoop
from pillarbox.consumer.received import Received
from pillarbox.consumer.settings import DEFAULT_RETRY, NO_CLASSES, ConsumerSettings, Policy, RetryIn, Verdict
from pillarbox.consumer.stats import ConsumerStats
from pillarbox.consumer.workers import PollingThreadWorker, ThreadWorkers, Workers
from pillarbox.db.logins import Database
from pillarbox.db.reconnect import Waiting, may_pass
from pillarbox.errors import InvalidConsumerError, InvalidHandlerError, PillarboxError
from pillarbox.events.limits import check_name
from pillarbox.logs import get_logger
from pillarbox.relay.health import Health
from pillarbox.retry import RetryPolicy

_log = get_logger("pillarbox.consumer")

_PAUSE: Final = 1.0  # seconds before everything is opened again, at least

T = TypeVar("T")
H = TypeVar("H", bound=Callable[..., object])

_NAME = re.compile(r"[A-Za-z0-9._-]{1,100}\Z")


class Consumer:
    """Applies each event of its sources once to its database, however often the broker delivers it.

    ``name`` is the consumer's identity (1 to 100 of ``A-Z a-z 0-9 . _ -``): the inbox, the consumer group and the
    dead-letter destinations carry it. A consumer under a new name applies every event again.

    ``database`` is an engine, an AsyncEngine or a URL, with the inbox table in it (``pillarbox init --part
    inbox``), or a function that returns one when it is needed.
    ``broker`` is a URL (``kafka://``, ``amqp://``, ``amqps://``, ``embedded:///path``) or a :class:`Broker`.
    ``sources`` are topics or queues. Nothing is connected, and no broker client imported, before it runs.

    ``retry`` says how often a failing handler is tried before the event is set aside in ``<source>.<name>.dead``. While
    it waits, the events of the same source and key wait, so that their order is kept; the others go on. ``on_error``
    maps exception classes to ``"retry"``, ``"give up"`` (set aside at once) or ``"drop"``; the most specific counts.

    ``retry_in="broker"`` lets a failed event wait in a retry topic or queue of this consumer instead: its key goes on,
    and it is applied after events that came behind it.

    ``foreign`` says what becomes of messages that are no events (no id, no type, another content type, no JSON):
    ``"set aside"``, ``"skip"`` or ``"raise"``; ``unknown`` the same of events without handler, ``newer`` of
    those whose schema version is higher than that of the handler's class. ``unknown="skip"`` is for a consumer that
    takes only the types it has handlers for, and leaves the others of its sources to others.

    ``handler_timeout`` (seconds) bounds a handler: it is reported with its stack, interrupted, and counts as failed.

    ``workers`` is how many handlers run at the same time, each in a thread and with a connection of its own; events of
    one key still one after the other. ``batch`` is the most events that share a transaction. ``ahead`` and
    ``ahead_bytes`` bound the messages that are fetched and not finished. ``drain`` is the time in seconds that a stop
    may take. ``options`` are the broker source's own keyword arguments.

    >>> from pillarbox.consumer import Consumer, Received
    >>> consumer = Consumer("stock", database="sqlite://", broker="embedded:///tmp/log.db", sources=["orders"])
    >>> @consumer.on("order.created")
    ... def reserve(event: Received) -> None:
    ...     print(event.payload)
    """

    _inbox_connection: ClassVar = InboxConnection

    def __init__(
        self,
        name: str,
        *,
        database: Database | Callable[[], Database],
        broker: str | Broker,
        sources: Sequence[str],
        retry: RetryPolicy = DEFAULT_RETRY,
        drain: float = 10.0,
        workers: int = 1,
        batch: int = 1,
        ahead: int = 100,
        ahead_bytes: int = 64 * 1024 * 1024,
        on_error: Mapping[type[Exception], Verdict] = NO_CLASSES,
        foreign: Policy = "set aside",
        unknown: Policy = "set aside",
        newer: Policy = "set aside",
        handler_timeout: float | None = None,
        retry_in: RetryIn = "place",
        options: Mapping[str, Any] | None = None,
        clock: Clock | None = None,
        chance: Callable[[], float] = random.random,
    ) -> None:
        self.name = _check_name(name)
        self.sources = _check_sources(sources)
        self.stats = ConsumerStats()
        if isinstance(broker, str):
            check_scheme(broker)
        self._settings = ConsumerSettings(
            retry=retry,
            retry_in=retry_in,
            on_error=on_error,
            foreign=foreign,
            unknown=unknown,
            newer=newer,
            workers=workers,
            batch=batch,
            ahead=ahead,
            ahead_bytes=ahead_bytes,
            handler_timeout=handler_timeout,
            drain=drain,
        )
        self._database = database
        self._broker = broker
        self._options = dict(options or {})
        self._clock = clock or SystemClock()
        self._chance = chance
        self.handlers = HandlerRegistry()  # also for tools that deliver without a broker
        self._stop = StopFlag()
        self._pause = PauseFlag()
        self._busy = threading.Lock()
        self._waiting = Waiting(_log, f"consumer {name}", "what it needs", self._clock.monotonic)
        self._loop: PollLoop | None = None
        self.instruments = Instruments(name, broker.partition(":")[0].lower() if isinstance(broker, str) else "other")

    @overload
    def on(self, event_type: str) -> Callable[[H], H]: ...
    @overload
    def on(self, event_type: type[T]) -> HandlerDecorator[Received[T], Received[bytes]]: ...
    def on(self, event_type: type | str) -> Callable[[Any], Any]:
        """Decorator: run the function for each event of this type, in the transaction that also marks it as applied.

        ``event_type`` is an ``@event_type`` class or a name. The function takes one ``Received[T]`` and, if it wants,
        one sync ``Session`` or ``Connection``, in any order and under any names; it is returned unchanged. Raises
        InvalidHandlerError (PB-040) at once for parameters that could not be filled later. Several functions of one type run in
        the order of registration, all in one transaction.
        """

        return self._register(event_type, sys._getframe(1).f_locals, many=False)

    @overload
    def on_batch(self, event_type: str) -> Callable[[H], H]: ...
    @overload
    def on_batch(self, event_type: type[T]) -> HandlerDecorator[list[Received[T]], list[Received[bytes]]]: ...
    def on_batch(self, event_type: type | str) -> Callable[[Any], Any]:
        """Decorator like :meth:`on` for a function that takes ``list[Received[T]]``: many events in one call.

        With ``batch=500`` it is called with up to 500 events of its type, in the order of their keys, all in one
        transaction. If that fails, it is called again for each event alone, so expect lists of one.
        """
        return self._register(event_type, sys._getframe(1).f_locals, many=True)

    def _register(self, event_type: type | str, local_names: Mapping[str, Any], *, many: bool) -> Callable[[H], H]:
        if not isinstance(event_type, type | str):  # `@consumer.on` without brackets would register nothing, unseen
            raise InvalidHandlerError(
                f"A handler is registered for {event_type!r}, which is neither an @event_type class nor a name.",
                fix=f"Write @consumer.{'on_batch' if many else 'on'}(EventType).",
            )
        kind = HandlerKind(asynchronous=self.asynchronous, many=many)

        def register(function: H) -> H:
            # local_names: types that are defined in the same function as the handler
            self.handlers.add(make_handler(event_type, function, local_names, kind))
            return function

        return register

    @property
    def event_types(self) -> tuple[str, ...]:
        """The event types that have a handler."""
        return tuple(self.handlers)

    def run(self) -> None:
        """Consume until :meth:`stop`, SIGTERM or SIGINT (handled when this is the main thread), then drain and return.

        Draining finishes the events in progress and acknowledges them. A handler that is not done at the ``drain``
        deadline is interrupted and rolled back; its event comes again.

        A database or broker that is away is waited for, at the start, too, and so are logins, tables and sources that
        are not there yet; the log says what is missing. An error that nobody expected is logged, and the consumer opens
        everything anew. Raises what no waiting can cure: InvalidConsumerError (PB-041), InvalidUrlError (PB-002), MissingDependencyError (PB-003).
        """
        with draining_signals(self.stop, self._settings.drain):
            self._run(lambda: None)

    def start(self, timeout: float = 30.0) -> Running:
        """Run in a thread; returns when the source is open.

        Until then it raises what is in the way: SourceMissingError (PB-042), TablesMissingError (PB-006), DatabaseUnavailableError
        (PB-004), BrokerUnavailableError (PB-005), AccessDeniedError (PB-008). With ``timeout=0`` it returns at once, and the
        consumer waits for all that by itself, as :meth:`run` does: for an application that has to start without them.

        >>> # with consumer.start() as running:
        >>> #     running.wait_until(lambda: running.stats.applied == 3)
        """
        run = partial(self._run, patient=timeout == 0)
        running = Running(self.name, run, self._stop, self.stats, self._settings.drain)
        running.begin(timeout)
        return running

    def stop(self) -> None:
        """Ask the consumer to drain. Safe from any thread and signal handler; before a run, that run ends at once."""
        self._stop.set()

    def pause(self) -> None:
        """Fetch nothing and begin nothing until :meth:`resume`; handlers in progress go on. Safe from any thread.

        The consumer stays in its group and keeps its partitions. Before a run, that run begins paused.
        """
        self._pause.set()

    def resume(self) -> None:
        """Go on after :meth:`pause`."""
        self._pause.clear()

    @property
    def paused(self) -> bool:
        """True between :meth:`pause` and :meth:`resume`."""
        return self._pause.is_set()

    @property
    def asynchronous(self) -> bool:
        """True when the database is an AsyncEngine or the URL of an async driver: handlers are ``async def`` then."""
        database = self._database_now()
        return is_async_url(database) if isinstance(database, str) else isinstance(database, AsyncEngine)

    def health(self) -> Health:
        """Whether it lives and whether it can apply events, for a probe of your own. From memory, in any thread."""
        loop = self._loop
        vitals = Vitals(None, [self._waiting.reason]) if loop is None else loop.vitals()
        running, timeout = self._busy.locked(), self._settings.handler_timeout
        return judge(vitals, self._clock.now(), running=running, paused=self.paused, handler_timeout=timeout)

    def login(self) -> Database:
        """How others get a connection of their own to its database."""
        return self._database_now()

    def _database_now(self) -> Engine | AsyncEngine | str:
        found = self._database() if callable(self._database) else self._database
        return found.render_as_string(hide_password=False) if isinstance(found, URL) else found

    def open_workers(self) -> Workers:
        """The consumer's workers and database, for one run; to be closed."""
        engine = self._database_now()
        own = isinstance(engine, str)
        if isinstance(engine, str):
            make = consumer_async_engine if self.asynchronous else consumer_engine
            engine = make(engine, connections=self._settings.workers)
        if isinstance(engine, AsyncEngine):
            return AsyncWorkers(engine, self._settings, self.name)
        kind = PollingThreadWorker if self._settings.workers == 1 else ThreadWorkers
        return kind(engine, self._settings, self.name, own=own, connect=self._inbox_connection)

    def reads(self, destination: str) -> bool:
        """False when events sent to ``destination`` surely do not reach this consumer's sources.

        On RabbitMQ the bindings decide, which only the broker knows.
        """
        return may_reach(self._broker, destination, self.sources)

    def _run(self, ready: Callable[[], None], *, patient: bool = True) -> None:
        if not len(self.handlers):
            raise InvalidConsumerError(
                f"The consumer {self.name!r} has no handlers.", fix="Register one with @consumer.on(EventType)."
            )
        if not self._busy.acquire(blocking=False):
            raise InvalidConsumerError(
                f"The consumer {self.name!r} runs already.", fix="Start a second process to consume faster."
            )
        try:
            self._consume_on(ready, patient=patient)
        finally:
            self._stop = StopFlag()  # a stop that comes too late is not meant for the next run
            self._busy.release()

    def _consume_on(self, ready: Callable[[], None], *, patient: bool) -> None:
        """Open everything anew after what may pass; not ``patient``: only once it was open."""
        was_open = threading.Event()

        def opened() -> None:
            was_open.set()
            self._waiting.over()
            ready()

        while True:
            try:
                self._consume(opened)
                return
            except Exception as error:
                # What nobody expected, and at the first attempt, is rather a mistake in how the consumer was made.
                known = patient and isinstance(error, PillarboxError)
                if not (was_open.is_set() or known) or not may_pass(error):
                    raise
                until = time.monotonic() + self._waiting.pause(error, _PAUSE)
            while time.monotonic() < until and not self._stop.is_set():
                time.sleep(POLL_SECONDS)
            if self._stop.is_set():
                return

    def _consume(self, ready: Callable[[], None]) -> None:
        source = make_source(self._broker, self.name, self.sources, self._options)
        with ExitStack() as cleanup:
            workers = self.open_workers()
            cleanup.callback(workers.close)
            workers.check()
            guarded = workers.use(partial(keeps_restarting, self.name))
            cleanup.callback(source.close)
            source.open()
            self._loop = PollLoop(
                self.name,
                self._settings,
                source=source,
                workers=workers,
                handlers=self.handlers,
                stats=self.stats,
                instruments=self.instruments,
                stop=self._stop,
                pause=self._pause,
                clock=self._clock,
                chance=self._chance,
                guarded=guarded,
            )
            cleanup.callback(setattr, self, "_loop", None)
            ready()
            self._loop.run()


def _check_name(name: object) -> str:
    if not isinstance(name, str) or not _NAME.match(name):
        raise InvalidConsumerError(
            f"A consumer's name is 1 to 100 of A-Z a-z 0-9 . _ -, got {str(name)[:120]!r}.",
            fix="It becomes part of group, topic and queue names.",
        )
    return name


def _check_sources(sources: object) -> tuple[str, ...]:
    if isinstance(sources, str) or not isinstance(sources, Sequence):
        raise InvalidConsumerError(
            f"sources is a list of topics or queues, got {sources!r}.", fix="Write sources=['orders']."
        )
    found = tuple(check_name("source", source) for source in sources)
    if not found:
        raise InvalidConsumerError("The consumer has no sources.", fix="Name the topics or queues it reads.")
    if len(set(found)) != len(found):
        raise InvalidConsumerError(f"A source is named twice: {list(found)}.", fix="Name each source once.")
    return found
