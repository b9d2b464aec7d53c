"""In a process that gevent or eventlet has patched, whatever waits in C stops all greenlets, and so every request.

Kafka's client does: under gevent its calls get real threads. Clients written in Python let the others go on.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final, TypeVar

from pillarbox.brokers.outcomes import Outcome
from pillarbox.brokers.publishing import IdentifiesBroker, InFlightBatch, PipelinesBatches, Publisher
from pillarbox.events.message import Message
from pillarbox.logs import get_logger

log = get_logger("pillarbox.brokers")
T = TypeVar("T")

_WAIT_IN_C: Final = frozenset({"kafka", "mysqldb", "psycopg2"})
_THREADS: Final = 3  # one waits for a batch, one begins the next, one closes


def patched_by() -> str | None:
    """``gevent`` or ``eventlet``, when it has replaced this process's threads."""
    patches = {"gevent": ("gevent.monkey", "is_module_patched", "threading")}
    patches["eventlet"] = ("eventlet.patcher", "is_monkey_patched", "thread")
    for name, (module, question, subject) in patches.items():
        if module in sys.modules and getattr(sys.modules[module], question)(subject):
            return name
    return None


def beside_greenlets(publisher: Publisher, driver: str) -> Publisher:
    """The publisher as it may be used in this process. Warns of what would still stop all greenlets now and then."""
    by, client = patched_by(), publisher.capabilities.scheme
    if by is None:
        return publisher
    blocking = {driver, client} & _WAIT_IN_C
    if by == "gevent" and client == "kafka" and isinstance(publisher, PipelinesBatches):
        publisher = OnRealThreads(publisher)
        blocking.discard("kafka")
    if blocking:
        log.warning(
            "%s has patched this process, and %s waits in C: while a server is slow or away, every request waits, too."
            " Run `pillarbox relay` as a process of its own, or use pymysql or psycopg 3",
            by,
            " and ".join(sorted(blocking)),
        )
    return publisher


class OnRealThreads:
    """A publisher whose every call runs on gevent's native threads, while the calling greenlet waits."""

    def __init__(self, publisher: Any) -> None:
        from gevent.threadpool import ThreadPool

        self.capabilities = publisher.capabilities
        if isinstance(publisher, IdentifiesBroker):
            self.identity = publisher.identity  # it does no I/O, so it needs no thread
        self._publisher = publisher
        self._threads = ThreadPool(_THREADS)

    def open(self) -> None:
        """See ports.Publisher.open."""
        self._aside(self._publisher.open)

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        """See ports.Publisher.publish."""
        return self._aside(lambda: self._publisher.publish(messages, unordered))

    def begin(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> InFlightBatch:
        """See ports.PipelinesBatches.begin."""
        wait: InFlightBatch = self._aside(lambda: self._publisher.begin(messages, unordered))
        return lambda seconds: self._aside(lambda: wait(seconds))

    def close(self) -> None:
        """See ports.Publisher.close."""
        self._aside(self._publisher.close)

    def _aside(self, call: Callable[[], T]) -> T:
        result, error = self._threads.apply(_caught, (call,))  # it would print what a call raises
        if error is not None:
            raise error
        found: T = result
        return found


def _caught(call: Callable[[], T]) -> tuple[T | None, Exception | None]:
    try:
        return call(), None
    except Exception as error:  # noqa: BLE001 - raised again in the greenlet that asked
        return None, error
