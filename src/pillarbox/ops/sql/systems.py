"""The systems that `pillarbox trace` and `pillarbox reconcile` query: outboxes, their brokers, and inboxes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Final

from pillarbox.brokers.consuming import TopicReader
from pillarbox.db.connections.transactions import Transactions
from pillarbox.errors import InvalidFileError, PillarboxError
from pillarbox.support.text.commands import shell_quote
from pillarbox.support.text.i18n import gettext
from pillarbox.support.text.masking import MASK

BROKER: Final = gettext("broker")


@dataclass(frozen=True, slots=True)
class Gap:
    """A gap in a report: a database or broker that could not be checked.

    If `failed` is set, the query failed and `reason` is its error. Otherwise `reason` says why no check was possible.
    """

    system: str
    reason: str
    failed: bool = False

    @classmethod
    def from_error(cls, system: str, error: PillarboxError) -> Gap:
        return cls(system, f"[{error.code}] {error.message}", failed=True)


NO_INBOX: Final = Gap(gettext("inbox"), gettext("no consumers found; specify their databases (--inbox URL)"))
NO_BROKER: Final = Gap(BROKER, gettext("no broker is configured (--broker URL)"))
NO_READER: Final = Gap(BROKER, gettext("Pillarbox cannot search this kind of broker"))  # such as RabbitMQ and Redis

BrokerAccess = Callable[[], AbstractContextManager[TopicReader]] | Gap
"""A function that opens a topic reader, or the reason why the broker cannot be read."""


@dataclass(frozen=True, slots=True)
class OutboxAccess:
    """An outbox and its broker. The outbox deletes published events after `keep` seconds."""

    name: str
    transactions: Transactions
    broker: BrokerAccess = NO_BROKER
    keep: float = 7 * 86_400.0


@dataclass(frozen=True, slots=True)
class InboxAccess:
    """A database that holds an inbox. `wiring.inboxes.InboxDatabase` describes the attributes."""

    name: str
    transactions: Transactions
    optional: bool = False
    url: str = "URL"


@dataclass(frozen=True, slots=True)
class Systems:
    """All systems to query.

    Attributes:
        consumers: The consumers to check, each with the topics or queues that it reads, if known. If this is empty,
            all consumers found in the inboxes are checked.
        unavailable: Further outboxes, whose databases did not respond and are not queried.
    """

    outboxes: tuple[OutboxAccess, ...]
    inboxes: tuple[InboxAccess, ...] = ()
    consumers: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    unavailable: tuple[Gap, ...] = ()

    def includes_consumer(self, name: str) -> bool:
        return name in self.consumers or not self.consumers


@contextmanager
def record_failure(system: str, gaps: list[Gap]) -> Iterator[None]:
    """Catch a PillarboxError in the block and append it to `gaps`, so that the caller can check the other systems."""
    try:
        yield
    except InvalidFileError:  # This error comes from a local file, not from the system that is being checked.
        raise
    except PillarboxError as error:
        gaps.append(Gap.from_error(system, error))


def format_consumer_options(consumer: str, inbox: str | None) -> str:
    """Return the options that select a consumer in a command. `inbox` is the masked URL of its own database, if any."""
    options = ["--consumer", consumer]
    if inbox is not None:
        options += ["--inbox", hide_if_masked(inbox)]
    return shell_quote(*options)


def hide_if_masked(url: str) -> str:
    """Return a URL for a suggested command, or a placeholder if it would not work because its password is masked."""
    return "URL" if MASK in url else url
