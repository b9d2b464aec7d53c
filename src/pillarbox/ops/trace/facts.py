"""Asking each place about one event, in the order of its way: what one has passed on, the next must have by then."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from typing import Final, Literal

from sqlalchemy import Connection

from pillarbox.brokers.consuming import TopicReader
from pillarbox.cdc.state import mode_of
from pillarbox.db import clock, modes
from pillarbox.db.inspection import check_schema
from pillarbox.errors import SourceMissingError
from pillarbox.i18n import gettext
from pillarbox.ops.places import NO_INBOX, Broker, Gap, InboxPlace, Places, SetAside, asking, not_browsable
from pillarbox.ops.sql import events, marks, one_event
from pillarbox.ops.sql.deliveries import DeliveryState, deliveries_of
from pillarbox.ops.sql.events import EventRow, Query
from pillarbox.ops.sql.inspect import ReplayRecord

NEAR: Final = 20_000
"""Neighbours are looked for among so many rows before the event, and so many behind it."""
_NEIGHBOURS: Final = 3
_SLACK: Final = timedelta(seconds=5)

Presence = Literal["there", "expired", "missing"]


@dataclass(frozen=True, slots=True)
class InOutbox:
    """``age`` is by that database's clock. ``neighbours``: the events of its key around it, itself among them."""

    name: str
    event: EventRow
    age: timedelta
    content: one_event.Content | None
    deliveries: tuple[DeliveryState, ...]
    attempts: tuple[one_event.Attempt, ...] | None
    replays: tuple[ReplayRecord, ...]
    neighbours: tuple[DeliveryState, ...]
    by_debezium: bool = False


@dataclass(frozen=True, slots=True)
class AtConsumer:
    """``named``: the caller expects this consumer to apply it. ``dead_letters``: by source."""

    name: str
    named: bool
    applied_at: datetime | None = None
    effects: tuple[marks.EffectRow, ...] = ()
    dead_letters: tuple[tuple[str, SetAside], ...] = ()

    @property
    def set_aside(self) -> dict[str, str]:
        """By source, why it was given up; nothing once it is applied."""
        noted = {one.answer or "": one.error or "" for one in self.effects if one.state == marks.DEAD}
        return {} if self.applied_at else noted | {source: one.reason for source, one in self.dead_letters}


@dataclass(frozen=True, slots=True)
class Facts:
    """All that the places said. ``at_broker``: what stands at the position of each receipt."""

    event_id: str
    outbox: InOutbox | None = None
    archived_at: datetime | None = None
    at_broker: tuple[tuple[DeliveryState, Presence], ...] = ()
    consumers: tuple[AtConsumer, ...] = ()
    gaps: tuple[Gap, ...] = ()


def gather(places: Places, event_id: str) -> Facts:
    """A place that does not answer is among the gaps."""
    gaps: list[Gap] = []
    facts, broker = Facts(event_id), None
    for place in places.outboxes:
        broker = place.broker
        with asking(place.name, gaps):
            facts = place.tables.read(partial(_in_outbox, name=place.name, event_id=event_id))
        if facts.outbox or facts.archived_at:
            break
    if facts.outbox is None:
        gaps.append(
            Gap(gettext("broker"), "without a receipt there is no position to look at; `reconcile` reads whole topics")
        )
    elif facts.outbox.attempts is None:
        gaps.append(Gap(facts.outbox.name, "its tables are older and keep no attempts; run `pillarbox init`"))
    at_broker, topics = _at_broker(broker, facts.outbox.deliveries if facts.outbox else (), gaps)
    consumers = _consumers(places, facts, gaps)
    if broker and not any(gap.failed and gap.place == "broker" for gap in gaps):
        consumers = [_with_dead_letters(one, places, broker, topics, event_id, gaps) for one in consumers]
    return replace(facts, at_broker=tuple(at_broker), consumers=tuple(consumers), gaps=tuple(gaps))


def _in_outbox(connection: Connection, name: str, event_id: str) -> Facts:
    check_schema(connection)
    deliveries = deliveries_of(connection, events.named(connection, [event_id]))
    if not deliveries:
        return Facts(event_id, archived_at=one_event.archived_at(connection, event_id))
    event = deliveries[0].event
    attempts = one_event.attempts(connection, event.id)
    found = InOutbox(
        name,
        event,
        clock.read(connection) - event.recorded_at,
        one_event.content(connection, event.id),
        tuple(deliveries),
        None if attempts is None else tuple(attempts),
        tuple(one_event.replays(connection, event.id)),
        () if event.key is None else tuple(deliveries_of(connection, _around(connection, event))),
        by_debezium=mode_of(connection) == modes.CDC,
    )
    return Facts(event_id, found)


def _around(connection: Connection, event: EventRow) -> list[EventRow]:
    of_key = partial(events.matching, connection, Query(key=event.key), limit=_NEIGHBOURS)
    before, behind = range(event.id - NEAR, event.id), range(event.id + 1, event.id + NEAR + 1)
    return [*reversed(of_key(before)), event, *of_key(behind, rising=True)]


def _at_broker(
    broker: Broker | None, deliveries: tuple[DeliveryState, ...], gaps: list[Gap]
) -> tuple[list[tuple[DeliveryState, Presence]], list[str]]:
    """What stands where the receipts say, and the topics of what was sent."""
    sent = [one for one in deliveries if one.state == "SENT"]
    found, topics = list[tuple[DeliveryState, Presence]](), list[str]()
    if sent and broker and broker.browser:
        with asking(gettext("broker"), gaps), broker.browser() as browser:
            topics += [browser.topic_of(one.destination) for one in sent]
            for one in sent:
                if one.offset is None:
                    gaps.append(
                        Gap(gettext("broker"), "the receipt has no position to look at; `reconcile` reads whole topics")
                    )
                else:
                    found.append((one, _presence(browser, one, one.offset)))
    elif sent:
        gaps.append(not_browsable(broker))
    return found, topics


def _presence(browser: TopicReader, sent: DeliveryState, offset: int) -> Presence:
    topic, partition = browser.topic_of(sent.destination), sent.partition or 0
    kept = browser.offsets(topic).get(partition, range(0))
    if offset not in kept:
        return "expired" if offset < kept.start else "missing"
    there = [one.event_id for batch in browser.read(topic, {partition: range(offset, offset + 1)}) for one in batch]
    if there == [sent.event.event_id]:
        return "there"
    return "expired" if not there and browser.is_compacted(topic) else "missing"


def _consumers(places: Places, facts: Facts, gaps: list[Gap]) -> list[AtConsumer]:
    found, answers = list[AtConsumer](), list[bool]()
    for inbox in places.inboxes:
        with asking(f"inbox {inbox.name}", gaps):
            known, complete = inbox.tables.read(partial(_in_inbox, inbox=inbox, places=places, facts=facts))
            found += known or ()
            answers.append(known is not None)
            if not complete:
                said = f"only {marks.STRETCH:,} effects after the commit, and before each mark, were searched"
                gaps.append(Gap(f"inbox {inbox.name}", said))
    if len(answers) == len(places.inboxes):  # only then does it mean something that a consumer has no mark
        unseen = places.consumers.keys() - {one.name for one in found}
        found += [AtConsumer(name, named=True) for name in sorted(unseen) if any(answers)]
        gaps += [] if found else [NO_INBOX]
    return _joined(found)


def _joined(found: list[AtConsumer]) -> list[AtConsumer]:
    """A consumer may keep its effects in another database than its marks."""
    joined: list[AtConsumer] = []
    for one in sorted(found, key=lambda one: (one.name, one.applied_at is None)):
        if joined and joined[-1].name == one.name and not one.applied_at:
            joined[-1] = replace(joined[-1], effects=joined[-1].effects + one.effects)
        else:
            joined.append(one)
    return joined


def _in_inbox(
    connection: Connection, inbox: InboxPlace, places: Places, facts: Facts
) -> tuple[list[AtConsumer] | None, bool]:
    names = marks.consumers(connection, optional=inbox.optional)
    if names is None:
        return None, True
    applied, now = marks.marks_of(connection, facts.event_id, names), clock.read(connection)
    since = now - (facts.outbox.age + _SLACK if facts.outbox else timedelta(days=3_650))  # by this database's clock
    effects, complete = marks.effects_of(connection, facts.event_id, since, [*applied.values(), now])
    return [
        AtConsumer(name, name in places.consumers, applied.get(name), tuple(e for e in effects if e.consumer == name))
        for name in sorted({*names, *(one.consumer for one in effects)})
        if name in places.consumers or not places.consumers
    ], complete


def _with_dead_letters(
    one: AtConsumer, places: Places, broker: Broker, topics: list[str], event_id: str, gaps: list[Gap]
) -> AtConsumer:
    if one.applied_at:
        return one
    given, place, found = places.consumers.get(one.name), gettext("dead letters of {consumer}", consumer=one.name), []
    # A look into a queue counts as a delivery: that is done only where somebody has named it.
    if not given and not broker.browser:
        gaps.append(Gap(place, f"not read; name its queue (--consumer {one.name}=QUEUE)"))
    for source in given or topics:
        with asking(place, gaps):
            try:
                if letter := broker.set_aside(one.name, source, event_id):
                    found.append((source, letter))
            except SourceMissingError as error:
                gaps.append(Gap(place, error.message))
    return replace(one, dead_letters=tuple(found))
