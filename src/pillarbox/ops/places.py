"""The places that an event passes, for those who ask them all; and what is said of one that does not answer."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from datetime import datetime

from pillarbox.brokers.consuming import TopicReader
from pillarbox.db.transactions import Transactions
from pillarbox.errors import InvalidFileError, PillarboxError
from pillarbox.i18n import gettext


@dataclass(frozen=True, slots=True)
class SetAside:
    """An event in a consumer's dead-letter topic or queue."""

    place: str
    at: datetime | None
    reason: str


@dataclass(frozen=True, slots=True)
class Broker:
    """``browser`` is None where the broker keeps nothing that it has delivered (RabbitMQ).

    ``set_aside(consumer, source, event id)`` looks through that consumer's dead letters.
    """

    browser: Callable[[], AbstractContextManager[TopicReader]] | None
    set_aside: Callable[[str, str, str], SetAside | None]


@dataclass(frozen=True, slots=True)
class OutboxPlace:
    """An outbox and its broker, if one is known. ``keep``: seconds for which sent events stay."""

    name: str
    tables: Transactions
    broker: Broker | None = None
    keep: float = 7 * 86_400.0


@dataclass(frozen=True, slots=True)
class InboxPlace:
    """A database with an inbox; an ``optional`` one need not have any."""

    name: str
    tables: Transactions
    optional: bool = False


@dataclass(frozen=True, slots=True)
class Places:
    """``consumers``: names, with the topics or queues that each reads, if known. Empty: all that the inboxes know."""

    outboxes: tuple[OutboxPlace, ...]
    inboxes: tuple[InboxPlace, ...] = ()
    consumers: Mapping[str, tuple[str, ...]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Gap:
    """What an answer lacks. ``failed``: the place was asked, and ``reason`` has its words; else it cannot tell."""

    place: str
    reason: str
    failed: bool = False


@contextmanager
def asking(place: str, gaps: list[Gap]) -> Iterator[None]:
    """A server's error within becomes a gap, and the other places are still asked."""
    try:
        yield
    except InvalidFileError:
        raise
    except PillarboxError as error:
        gaps.append(Gap(place, f"[{error.code}] {error.message}", failed=True))


def not_browsable(broker: Broker | None) -> Gap:
    """Why a broker is not read."""
    return Gap(
        gettext("broker"),
        gettext("this broker does not keep delivered messages")
        if broker
        else gettext("no broker is configured (--broker URL)"),
    )


NO_INBOX = Gap(gettext("inbox"), gettext("no consumers found; specify their databases (--inbox URL)"))
