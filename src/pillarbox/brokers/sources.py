"""Which module reads from which broker: one visible list, imported only when a consumer runs."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import MappingProxyType
from typing import Any, Final, Protocol, cast, runtime_checkable

from pillarbox.brokers.browsing import Browser
from pillarbox.brokers.clients import known_scheme, load
from pillarbox.brokers.consuming import Source
from pillarbox.brokers.dead_letters import DeadLetterQueue
from pillarbox.brokers.subjects import takes
from pillarbox.errors import InvalidConsumerError

SOURCES: Final[Mapping[str, str]] = MappingProxyType(
    {
        "kafka": "pillarbox.brokers.kafka.source:KafkaSource",
        "amqp": "pillarbox.brokers.rabbitmq.source:RabbitSource",
        "amqps": "pillarbox.brokers.rabbitmq.source:RabbitSource",
        "nats": "pillarbox.brokers.nats.source:NatsSource",
        "embedded": "pillarbox.brokers.embedded.source:EmbeddedSource",
    }
)
"""Scheme -> module of this package : a Source that is made with ``(url, consumer, sources, **options)``, and whose
``dead_letters(url, consumer, source, **options)`` makes a DeadLetterQueue."""

BROWSERS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "kafka": "pillarbox.brokers.kafka.browser:KafkaBrowser",
        "nats": "pillarbox.brokers.nats.browser:NatsBrowser",
        "embedded": "pillarbox.brokers.embedded.source:EmbeddedBrowser",
    }
)
"""The same for brokers that keep what they have delivered: a Browser that is made with ``(url, deadline=seconds)``."""


def _by_subject(destination: str, source: str) -> bool:
    """A routing key adds tokens, which are not known here."""
    return takes(source, destination) or source.startswith(f"{destination}.")


_REACHES: Final[Mapping[str, Callable[[str, str], bool]]] = MappingProxyType(
    {
        "amqp": lambda destination, source: True,  # bindings decide, and only the broker knows them
        "amqps": lambda destination, source: True,
        "nats": _by_subject,
    }
)
"""Scheme -> whether an event for a destination may come by a source, where that is not simply the same name."""


class Broker(Protocol):
    """Anything that can make a source, given as ``Consumer(broker=…)`` instead of a URL: a test's, or your own."""

    def source(self, consumer: str, sources: Sequence[str]) -> Source:
        """A source, not yet open, through which ``consumer`` reads ``sources``."""
        ...


@runtime_checkable
class KeepsDeadLetters(Protocol):
    """A :class:`Broker` that can show what was given up."""

    def dead_letters(self, consumer: str, source: str) -> DeadLetterQueue:
        """The dead letters, not yet open."""
        ...


def make_source(broker: str | Broker, consumer: str, sources: Sequence[str], options: Mapping[str, Any]) -> Source:
    """The source for a broker URL (by its scheme) or a broker object; nothing was sent over the network yet.

    Raises InvalidUrlError (PB-002) for a URL that cannot be read, MissingDependencyError (PB-003) when the client is not installed and
    InvalidConsumerError (PB-041) for an option that this broker's source does not take.
    """
    if not isinstance(broker, str):
        return broker.source(consumer, sources)
    scheme = check_scheme(broker)
    source = load(scheme, SOURCES)
    try:
        return cast("Source", source(broker, consumer, tuple(sources), **options))
    except TypeError as error:
        raise InvalidConsumerError(
            f"The options {', '.join(options)} of consumer {consumer!r} do not fit {scheme}://: {error}.",
            fix="docs/consumers.md, section 'Per broker', lists the options of each broker.",
        ) from error


@contextmanager
def open_dead_letters(broker: str | Broker, consumer: str, source: str, **options: Any) -> Iterator[DeadLetterQueue]:
    """The dead letters that ``consumer`` has of ``source``, open until the end of the block.

    Raises InvalidUrlError (PB-002) for a URL that cannot be read, InvalidConsumerError (PB-041) for a broker object that keeps no dead
    letters, and what opening raises.

    >>> # with open_dead_letters("kafka://localhost", "stock", "orders") as dead_letters:
    >>> #     print([message.reason for message in dead_letters.messages()])
    """
    queue: DeadLetterQueue
    if isinstance(broker, str):
        queue = load(check_scheme(broker), SOURCES).dead_letters(broker, consumer, source, **options)
    elif isinstance(broker, KeepsDeadLetters):
        queue = broker.dead_letters(consumer, source)
    else:
        raise InvalidConsumerError(
            f"{type(broker).__name__} has no method dead_letters(consumer, source).", fix="Give the broker's URL."
        )
    try:
        queue.open()
        yield queue
    finally:
        queue.close()


def browser_class(broker: str | Broker) -> Callable[..., Browser] | None:
    """What reads this broker outside any group; None where nothing can. InvalidUrlError (PB-002), MissingDependencyError (PB-003)."""
    scheme = check_scheme(broker) if isinstance(broker, str) else ""
    return load(scheme, BROWSERS) if scheme in BROWSERS else None


def may_reach(broker: str | Broker, destination: str, sources: Sequence[str]) -> bool:
    """False when an event for ``destination`` surely does not come by one of the sources.

    >>> may_reach("nats://host", "orders.created", ["orders.*"]), may_reach("kafka://host", "orders", ["payments"])
    (True, False)
    """
    scheme = broker.split(":", 1)[0].lower() if isinstance(broker, str) else ""
    reaches = _REACHES.get(scheme, str.__eq__)
    return any(reaches(destination, source) for source in sources)


def check_scheme(url: str) -> str:
    """The scheme of a broker URL that this release can read from; InvalidUrlError (PB-002) lists them otherwise."""
    return known_scheme(url, SOURCES)
