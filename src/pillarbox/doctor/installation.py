"""What is examined: databases, broker and settings, with what several checks need, read once."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Final, TypeVar

from pillarbox.brokers.registry import load_component, scheme_of
from pillarbox.config import Config
from pillarbox.db import modes
from pillarbox.doctor.check import DoesNotApply, NotVisible, Seen, hidden
from pillarbox.doctor.database import Database
from pillarbox.doctor.options import Options
from pillarbox.doctor.patience import Patience
from pillarbox.doctor.sql import activity, rows
from pillarbox.errors import AccessDeniedError, BrokerUnavailableError
from pillarbox.events.destination import Destination, Topic
from pillarbox.relay_factory import broker_to_read

T = TypeVar("T")

_MOST_DESTINATIONS: Final = 50


class Installation:
    """Raises InvalidUrlError (PB-002) or MissingDependencyError (PB-003) for the broker."""

    def __init__(self, config: Config, options: Options, outbox: Database, inbox: Database, patience: Patience) -> None:
        self.config = config
        self.options = options
        self.outbox = outbox
        self.inbox = inbox
        self.patience = patience
        self._url = broker_to_read(config.broker) if config.broker else None
        self._scheme = scheme_of(self._url) if isinstance(self._url, str) else ""
        if self._scheme:
            load_component(str(self._url), "publisher")

    @property
    def broker(self) -> str:
        """Its kind: ``kafka``, ``amqp``, …"""
        if not self._scheme:
            raise NotVisible("no URL of a broker is given", "pillarbox doctor --broker URL")
        return self._scheme.replace("amqps", "amqp")

    def ask_broker(self, question: Callable[[str, list[Destination]], T]) -> T:
        """``question`` gets the broker's URL and the busiest destinations."""
        destinations = self._destinations[:_MOST_DESTINATIONS]
        self.patience.before_asking(self._url)
        try:
            return question(str(self._url), destinations)
        except AccessDeniedError as error:
            if self.broker == "amqp":  # the management API is a right that a relay does without
                raise NotVisible(error.message, error.how_to_fix) from error
            raise self.patience.give_up(self._url, error) from error
        except BrokerUnavailableError as error:
            raise self.patience.give_up(self._url, error) from error

    def destinations_left_out(self) -> Seen:
        """Says so when there are more than the broker is asked about."""
        if (more := len(self._destinations) - _MOST_DESTINATIONS) > 0:
            yield hidden(f"{more} more destinations were left out", "pillarbox doctor --destination NAME")

    def needs_relays(self) -> None:
        """Raise DoesNotApply where a connector sends the events."""
        if self.outbox.read(rows.mode) not in {modes.POLLING, *modes.RELAY_READS_LOG}:
            raise DoesNotApply("a connector sends these events, and no relay")

    @cached_property
    def transactions(self) -> list[activity.Transaction]:
        """Those that hold locks in the outbox, the oldest first."""
        return self.outbox.watch(activity.with_locks)

    @cached_property
    def _destinations(self) -> list[Destination]:
        found = [Topic(name) for name in self.options.destinations] or self.outbox.read(rows.destinations)
        if not found:
            raise NotVisible("the outbox has no event that names a destination", "pillarbox doctor --destination NAME")
        return found
