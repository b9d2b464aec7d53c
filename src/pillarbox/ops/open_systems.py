"""From settings to the places that ``trace`` and ``reconcile`` ask. Nothing is connected before it is asked."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime
from functools import partial

from pillarbox.brokers.registry import open_dead_letters, topic_reader_class
from pillarbox.config import Config
from pillarbox.db.credentials import Database
from pillarbox.db.engines import Timeouts
from pillarbox.db.errors import mask_database_url
from pillarbox.db.transactions import Transactions
from pillarbox.errors import BrokerUnavailableError
from pillarbox.ops.places import Broker, InboxPlace, OutboxPlace, Places, SetAside
from pillarbox.relay_factory import broker_to_read, config_for, open_engine, refuse_missing_file


@contextmanager
def open_places(
    outboxes: Mapping[str, Config],
    inboxes: Sequence[Database] = (),
    consumers: Mapping[str, tuple[str, ...]] | None = None,
    *,
    deadline: int = 5,
) -> Iterator[Places]:
    """``inboxes`` are URLs of databases beside those of the outboxes. ``deadline``: seconds for each answer.

    Raises ConfigError (PB-001), InvalidUrlError (PB-002), MissingDependencyError (PB-003), TablesMissingError (PB-006) for a SQLite file.
    """
    timeouts = Timeouts(connect=min(deadline, 5), statement=deadline, lock=min(deadline, 5))
    with ExitStack() as stack:

        def database(config: Config) -> tuple[str, Transactions]:
            engine = stack.enter_context(open_engine(config, timeouts=timeouts))
            refuse_missing_file(engine.url)
            return mask_database_url(engine.url), Transactions(engine, tries=2)

        own = {name: database(config) for name, config in outboxes.items()}
        given = dict(database(config_for(url)) for url in inboxes)
        yield Places(
            tuple(
                OutboxPlace(name, own[name][1], _broker(config, deadline), config.retention.keep)
                for name, config in outboxes.items()
            ),
            tuple(InboxPlace(*one, optional=one[0] not in given) for one in (dict(own.values()) | given).items()),
            consumers or {},
        )


def _broker(config: Config, deadline: int) -> Broker | None:
    if config.broker is None:
        return None
    url = broker_to_read(config.broker)
    browser = topic_reader_class(url)
    opened = None if browser is None else lambda: closing(browser(url, deadline=deadline))
    return Broker(opened, partial(_set_aside, url, deadline))


def _set_aside(url: str, deadline: int, consumer: str, source: str, event_id: str) -> SetAside | None:
    with open_dead_letters(url, consumer, source, deadline=deadline) as queue:
        until = time.monotonic() + deadline
        for seen, one in enumerate(queue.messages(), 1):
            if one.event_id == event_id:
                return SetAside(one.location, _moment(one.dead_lettered_at), one.reason)
            if time.monotonic() > until:
                raise BrokerUnavailableError(
                    f"It is not among the first {seen:,}; no more could be read in {deadline} s."
                )
    return None


def _moment(text: str) -> datetime | None:
    try:
        return datetime.fromisoformat(text).astimezone(UTC)
    except ValueError:  # the header is left out where there is no room for it
        return None
