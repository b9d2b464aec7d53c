"""Which places are read, in which order, and what may be expected of each: nothing of one that was not read whole."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from typing import Final

from sqlalchemy import Connection

from pillarbox.brokers.consuming import TopicReader
from pillarbox.db import clock
from pillarbox.errors import SourceMissingError
from pillarbox.events.destination import Destination
from pillarbox.i18n import gettext
from pillarbox.ops.places import NO_INBOX, Gap, InboxPlace, Places, asking, not_browsable
from pillarbox.ops.reconcile.collect import Collector, Scope
from pillarbox.ops.reconcile.judge import Known, Reader, Topic
from pillarbox.ops.sql import events, marks
from pillarbox.ops.sql.deliveries import oldest_sent
from pillarbox.ops.sql.ledger import Ledger

_SAMPLE: Final = 500
"""So many of the newest events, and of the oldest, tell which topics and consumers are this outbox's: after a restore
there may be no event of the period."""


class Survey:
    """One reading of all places. The first outbox must answer; any other place that does not is among ``gaps``."""

    def __init__(self, places: Places, scope: Scope, ledger: Ledger, collect: Collector) -> None:
        self.gaps: list[Gap] = []
        self._places = places
        self._outbox = places.outboxes[0]
        self._scope = scope
        self._ledger = ledger
        self._collect = collect

    def read(self, ids: range, began: float) -> Known:
        """Fill the ledger with the events of these row ids, and with what the other places have."""
        broker, sample = self._outbox.broker, self._outbox.tables.read(partial(_sample, below=ids.stop))
        with broker.browser() if broker and broker.browser else nullcontext() as browser:
            self._collect.outbox(ids, browser.topic_of if browser else lambda destination: destination.name)
            with_business = self._business()
            topics = self._topics(browser, {to for one in sample for to in one.destinations})
        consumers = self._consumers([one.event_id for one in sample])
        readers = self._readers(sorted(consumers))
        foreign = {name for name, ours in consumers.items() if not ours and not readers[name].routes}
        routes = {route for _, _, route, _, _ in self._ledger.matches("business")} if with_business else set()
        if with_business and not routes:
            self.gaps.append(Gap("business", "its query gives no event of this time"))
        kept_from = self._outbox.tables.read(self._kept_from)
        return Known(began - self._scope.grace, kept_from, topics, readers, routes, foreign)

    def _business(self) -> bool:
        if self._scope.business is None:
            self.gaps.append(Gap("business", "no query is given (--business SQL)"))
            return False
        with asking("business", self.gaps):
            self._collect.query(self._outbox.tables, self._scope.business, "business", "", "business")
            return True
        return False

    def _topics(self, browser: TopicReader | None, usual: set[Destination]) -> dict[str, Topic]:
        if browser is None:
            self.gaps.append(not_browsable(self._outbox.broker))
            return {}
        receipts, found = self._ledger.receipts(), {}
        needed = {*receipts, *self._scope.topics}
        names = {*needed, *map(browser.topic_of, usual)}
        if not names:
            self.gaps.append(Gap(gettext("broker"), "the outbox names no topic (--topic NAME)"))
        with asking(gettext("broker"), self.gaps):
            for name in sorted(names):
                try:
                    found[name] = self._collect.topic(browser, name, receipts.get(name, {}))
                except SourceMissingError as error:
                    self.gaps.append(Gap(f"topic {name}", error.message, failed=name in needed))
        return found

    def _consumers(self, sample: Sequence[str]) -> dict[str, bool]:
        """Those whose inbox was read to its end, and whether each is known to take events of this outbox."""
        found, homes, answers = dict[str, bool](), dict[str, InboxPlace](), list[bool]()
        for inbox in self._places.inboxes:
            with asking(f"inbox {inbox.name}", self.gaps):
                its = self._inbox(inbox, sample)
                answers.append(its is not None)
                for name, ours in (its or {}).items():
                    found[name], homes[name] = ours or found.get(name, False), inbox
        if len(answers) == len(self._places.inboxes):  # only then does it mean something that a consumer has no mark
            found |= dict.fromkeys(self._places.consumers if any(answers) else (), True)
            self.gaps += [] if found else [NO_INBOX]
        self._applied(homes)
        return found

    def _inbox(self, inbox: InboxPlace, sample: Sequence[str]) -> dict[str, bool] | None:
        there = inbox.tables.read(partial(marks.consumers, optional=inbox.optional))
        if there is None:
            return None
        found = {}
        for name in filter(self._wanted, there):
            self._collect.marks(inbox, name)
            knows = partial(marks.knows_any, consumer=name, event_ids=sample)
            found[name] = name in self._places.consumers or not sample or inbox.tables.read(knows)
        for state in (marks.DEAD, *marks.IN_DOUBT):
            self._collect.effects(inbox, state, self._wanted, self._scope.grace)
        return found

    def _applied(self, homes: dict[str, InboxPlace]) -> None:
        """Each query runs where its consumer has marks; that of one without any in the last database."""
        for name, sql in self._scope.applied.items():
            database = homes.get(name) or (self._places.inboxes or [self._outbox])[-1]
            with asking(f"the query of {name}", self.gaps):
                self._collect.query(database.tables, sql, "applied", name, f"applied {name}")

    def _wanted(self, consumer: str) -> bool:
        return consumer in self._places.consumers or not self._places.consumers

    def _readers(self, names: Sequence[str]) -> dict[str, Reader]:
        """A consumer is to apply the routes that it has applied; of a named source of which it has none, all."""
        matches, found = self._ledger.matches("inbox") if names else [], {}
        for name in names:
            its = sorted((at or 0.0, topic, route, number) for who, topic, route, number, at in matches if who == name)
            routes = {(topic, route) for _, topic, route, _ in its}
            untouched = set(self._places.consumers.get(name, ())) - {topic for topic, _ in routes}
            found[name] = Reader(routes, untouched, {(topic, number): at for at, topic, _, number in its})
            if not routes and untouched.isdisjoint(self._ledger.receipts()):
                said = f"it has applied none of these events; if it should have, say --consumer {name}=DESTINATION"
                self.gaps.append(Gap(f"consumer {name}", said))
        return found

    def _kept_from(self, connection: Connection) -> float:
        """What the settings say, or later if the table shows that more was pruned."""
        oldest = oldest_sent(connection)
        pruned_to = oldest[1].timestamp() if oldest and oldest[0] > 1 else 0.0
        return max(pruned_to, clock.read(connection).timestamp() - self._outbox.keep)


def _sample(connection: Connection, below: int) -> list[events.EventRow]:
    some = partial(events.matching, connection, events.Query(), range(below), _SAMPLE)
    return [*some(), *some(rising=True)]
