"""Reading each place into the ledger, the outbox first. Each goes on from the position that the ledger has for it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection

from pillarbox.brokers.consuming import TopicReader
from pillarbox.db import clock
from pillarbox.db.transactions import Transactions
from pillarbox.events.destination import Destination
from pillarbox.ops.find import When
from pillarbox.ops.places import InboxPlace
from pillarbox.ops.reconcile.judge import Topic
from pillarbox.ops.sql import events, marks
from pillarbox.ops.sql.deliveries import DeliveryState, deliveries_of
from pillarbox.ops.sql.ledger import Ledger, Sighting
from pillarbox.ops.sql.own_query import stream_ids
from pillarbox.ops.windows import oldest_first

SLACK: Final = timedelta(seconds=60)
"""The other places are read from so much earlier: a business row is older than its event, and clocks drift."""
_DONE: Final = True

Batches = Iterator[tuple[Sequence[Sighting], object]]


@dataclass(frozen=True, slots=True)
class Scope:
    """What to compare. ``business`` and each of ``applied`` (by consumer) is SQL whose first column is an event id.

    ``topics`` are read beside those that the outbox names. ``grace``: seconds that a consumer may take for an event.
    """

    since: When = timedelta(hours=1)
    business: str | None = None
    applied: Mapping[str, str] = field(default_factory=dict)
    topics: tuple[str, ...] = ()
    grace: float = 60.0


class Collector:
    """Fills one ledger. ``since`` is by the clock of ``outbox``; ``told`` hears how many rows this run has read."""

    def __init__(self, ledger: Ledger, outbox: Transactions, since: datetime, told: Callable[[int], None]) -> None:
        self._ledger = ledger
        self._outbox = outbox
        self._since = since
        self._told = told
        self._rows = 0

    def outbox(self, ids: range, topic_of: Callable[[Destination], str]) -> None:
        """Each delivery of the events with these row ids."""

        def look(connection: Connection, window: range) -> list[Sighting]:
            rows = events.matching(connection, events.Query(since=self._since), window, len(window), rising=True)
            return [_of_delivery(one, topic_of(one.destination)) for one in deliveries_of(connection, rows)]

        def batches(start: int | None) -> Batches:
            left = range(start or ids.start, ids.stop)
            return ((found, reached) for reached, found in oldest_first(self._outbox, left, look))

        self._read("outbox", batches)

    def query(self, tables: Transactions, sql: str, place: str, name: str, source: str) -> None:
        """The rows of a user's query. It has no position: one that broke off begins again."""
        if self._ledger.note(source) is _DONE:
            return
        since = self._since + self._ahead(tables) - SLACK

        def take(ids: list[str]) -> None:
            self._add(source, "begun", [Sighting(one, place, name, words=source) for one in ids])

        def read(connection: Connection) -> None:
            if self._ledger.note(source):
                self._ledger.forget(place, source)
            stream_ids(connection, sql, since, take)

        tables.read(read)
        self._ledger.add(source, _DONE)

    def topic(self, browser: TopicReader, topic: str, receipts: Mapping[int, int | None]) -> Topic:
        """From the time on, or from the lowest receipt if that is earlier: the times of records are a relay's word."""

        def first_offsets() -> dict[int, range]:
            kept, found = browser.offsets(topic), browser.offsets(topic, self._since - SLACK)
            for number, offsets in found.items():
                if (lowest := receipts.get(number)) is not None:
                    found[number] = range(max(kept[number].start, min(offsets.start, lowest)), offsets.stop)
            return found

        def batches(position: list[list[int]] | None) -> Batches:
            left = first_offsets() if position is None else {n: range(low, high) for n, low, high in position}
            for batch in browser.read(topic, dict(left)):
                left |= {one.partition: range(one.offset + 1, left[one.partition].stop) for one in batch}
                found = [
                    Sighting(r.event_id, "broker", topic, r.at, r.partition, r.offset) for r in batch if r.event_id
                ]
                yield found, [[number, offsets.start, offsets.stop] for number, offsets in left.items()]

        self._read(f"topic {topic}", batches)
        kept = browser.offsets(topic)  # afterwards: retention may have removed something meanwhile
        return Topic(kept, browser.is_compacted(topic), _expired_before(browser, topic, kept) if receipts else 0.0)

    def marks(self, inbox: InboxPlace, consumer: str) -> None:
        """What the consumer has applied in that time."""
        young = partial(marks.marks_since, consumer=consumer, since=self._since + self._ahead(inbox.tables) - SLACK)

        def batches(after: str | None) -> Batches:
            after = after or ""
            while after is not None:
                rows, after = inbox.tables.read(partial(young, after=after))
                yield [Sighting(one, "inbox", consumer, at.timestamp()) for one, at in rows], after or _DONE

        self._read(f"marks of {consumer} in {inbox.name}", batches)

    def effects(self, inbox: InboxPlace, state: str, wanted: Callable[[str], bool], grace: float) -> None:
        """Effects in this state; one that has ``started`` less than ``grace`` seconds ago is simply running."""
        running_from = inbox.tables.read(clock.read) - timedelta(seconds=grace)

        def batches(position: tuple[float, str] | None) -> Batches:
            at, after = position or ((self._since + self._ahead(inbox.tables) - SLACK).timestamp(), "")
            page = partial(marks.effects_in, state=state)
            while rows := inbox.tables.read(partial(page, since=datetime.fromtimestamp(at, UTC), after=after)):
                at, after = rows[-1].started_at.timestamp(), rows[-1].effect_id
                ended = (one for one in rows if state != "started" or one.started_at <= running_from)
                yield [_of_effect(one) for one in ended if wanted(one.consumer)], (at, after)

        self._read(f"{state} effects in {inbox.name}", batches)

    def _ahead(self, tables: Transactions) -> timedelta:
        """How far another database's clock is ahead of the outbox's."""
        return tables.read(clock.read) - self._outbox.read(clock.read)

    def _read(self, source: str, batches: Callable[[Any], Batches]) -> None:
        position = self._ledger.note(source)
        if position is not _DONE:
            for sightings, reached in batches(position):
                self._add(source, reached, sightings)
            self._ledger.add(source, _DONE)

    def _add(self, source: str, position: object, sightings: Sequence[Sighting]) -> None:
        self._ledger.add(source, position, sightings)
        self._rows += len(sightings)
        self._told(self._rows)


def _expired_before(browser: TopicReader, topic: str, kept: Mapping[int, range]) -> float:
    """For receipts without a position: up to when retention may have removed records."""
    cut = {number: offsets[:1] for number, offsets in kept.items() if offsets.start > 1}  # NATS counts from 1
    oldest = {one.partition: one.at for batch in browser.read(topic, cut) for one in batch}
    return max((oldest.get(number) or float("inf") for number in cut), default=0.0)


def _of_delivery(one: DeliveryState, topic: str) -> Sighting:
    route = " ".join(filter(None, (one.event.event_type, one.destination.routing_key)))
    where = (topic, (one.at or one.event.recorded_at).timestamp(), one.partition or 0, one.offset)
    return Sighting(one.event.event_id, "outbox", *where, one.state, one.destination_no, route, one.error or "")


def _of_effect(one: marks.EffectRow) -> Sighting:
    words = f"from {one.answer}: {one.error}" if one.state == marks.DEAD else f"{one.step}, effect {one.effect_id}"
    return Sighting(one.event_id, "effect", one.consumer, one.started_at.timestamp(), state=one.state, words=words)
