"""What the sightings of one event mean. Pure.

The outbox is read first. So whatever has a receipt was below the broker's high watermark when that was taken, and if it
is missing there it is not in flight. A consumer's watermark is the latest receipt that it has a mark for.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from uuid import UUID

from pillarbox.ops.discrepancies import Discrepancy, Kind
from pillarbox.ops.sql.ledger import Sighting
from pillarbox.ops.sql.marks import DEAD


class Excuse(StrEnum):
    """Why something that is missing is no fault."""

    IN_FLIGHT = "in_flight"
    DISCARDED = "discarded"
    FOREIGN = "foreign"
    EXPIRED = "expired"
    MAYBE_PRUNED = "maybe_pruned"


@dataclass(frozen=True, slots=True)
class Topic:
    """One that was read to its end: the watermarks of each partition afterwards, and the time of its oldest record
    where older ones have been removed."""

    kept: Mapping[int, range]
    compacts: bool = False
    expired_before: float = 0.0


@dataclass(frozen=True, slots=True)
class Reader:
    """A consumer whose inbox was read to its end. It is to apply all of ``topics``, and each (topic, route) of
    ``routes``. ``watermarks``: by (topic, partition), when the latest event that it has applied was sent."""

    routes: Set[tuple[str, str]] = frozenset()
    topics: Set[str] = frozenset()
    watermarks: Mapping[tuple[str, int], float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Known:
    """What was sent after ``settled`` may be on its way; what is older than ``kept_from`` may have been pruned.
    ``business``: the routes that the business query covers. ``foreign``: consumers of other outboxes."""

    settled: float
    kept_from: float = 0.0
    topics: Mapping[str, Topic] = field(default_factory=dict)
    readers: Mapping[str, Reader] = field(default_factory=dict)
    business: Set[str] = frozenset()
    foreign: Set[str] = frozenset()


Judged = Iterator[Discrepancy | Excuse]


def judge(seen: Sequence[Sighting], known: Known) -> Judged:
    """An event of the outbox. Where it is missing is said once, at the first place on its way."""
    deliveries = [one for one in seen if one.place == "outbox"]
    if deliveries[0].route in known.business and not any(one.place == "business" for one in seen):
        yield Discrepancy(Kind.NO_BUSINESS_ROW, seen[0].event_id, "business", deliveries[0].route)
    arrived = []
    for one in deliveries:
        missing = _not_sent(one) if one.state != "SENT" else _not_at_broker(one, seen, known.topics.get(one.name))
        if missing is not None:
            yield missing
        if missing is None or missing is Excuse.EXPIRED:
            arrived.append(one)
    yield from _at_consumers(arrived, seen, known)
    if len({one[1:3] for one in seen}) < len(seen):
        yield from _twice(seen)


def judge_stranger(seen: Sequence[Sighting], known: Known) -> Judged:
    """An event id that no outbox has, though they were asked again after everything else."""
    event_id, born = seen[0].event_id, _born(seen)
    if _uuid(event_id) is None and all(one.place != "business" for one in seen):
        return  # a mark by key, or a foreign message: no outbox has such ids
    if all(one.place in ("inbox", "effect") and one.name in known.foreign for one in seen):
        yield Excuse.FOREIGN
    elif born is not None and born < known.kept_from:
        yield Excuse.MAYBE_PRUNED
    elif beyond := [one for one in seen if one.place != "business"]:
        where = ", ".join(dict.fromkeys(one.name for one in beyond))
        yield Discrepancy(Kind.GHOST, event_id, where, "; ".join(map(_described, seen[:10])))
    else:
        yield Discrepancy(Kind.NO_EVENT, event_id, "business", f"rows: {len(seen)}")


def _not_sent(one: Sighting) -> Discrepancy | Excuse:
    if one.state in ("ORPHAN", "DEAD"):
        return Discrepancy(Kind(one.state.lower()), one.event_id, one.name, one.words, one.destination_no)
    return Excuse.DISCARDED if one.state == "DISCARDED" else Excuse.IN_FLIGHT


def _not_at_broker(sent: Sighting, seen: Sequence[Sighting], topic: Topic | None) -> Discrepancy | Excuse | None:
    if topic is None or any(one.place == "broker" and one.name == sent.name for one in seen):
        return None
    if sent.offset is None:
        expired = topic.compacts or (_born([sent]) or 0.0) < topic.expired_before
        return Excuse.EXPIRED if expired else _of_receipt(Kind.LOST, sent, sent.name, "it has a receipt")
    kept = topic.kept.get(sent.partition, range(0))
    if sent.offset < kept.start or (topic.compacts and sent.offset in kept):
        return Excuse.EXPIRED
    said = f"the receipt says {sent.partition}/{sent.offset}; the watermarks are {kept.start} and {kept.stop}"
    return _of_receipt(Kind.LOST, sent, sent.name, said)


def _at_consumers(arrived: Sequence[Sighting], seen: Sequence[Sighting], known: Known) -> Judged:
    applied = {one.name for one in seen if one.place == "inbox"}
    effects = [one for one in seen if one.place == "effect" and not (one.state == DEAD and one.name in applied)]
    for one in effects:
        yield Discrepancy(Kind.SET_ASIDE if one.state == DEAD else Kind.IN_DOUBT, one.event_id, one.name, one.words)
    for name, reader in known.readers.items():
        if name not in applied and not any(one.name == name for one in effects):
            its = [one for one in arrived if one.name in reader.topics or (one.name, one.route) in reader.routes]
            yield from (_unapplied(one, name, reader, known.settled) for one in its)


def _unapplied(sent: Sighting, name: str, reader: Reader, settled: float) -> Discrepancy | Excuse:
    at = sent.at or 0.0
    if at > settled:
        return Excuse.IN_FLIGHT
    if at < reader.watermarks.get((sent.name, sent.partition), 0.0):
        return _of_receipt(Kind.NOT_APPLIED, sent, name, f"it has applied later events of {sent.name}")
    return _of_receipt(Kind.BEHIND, sent, name, f"it has applied nothing later of {sent.name}")


def _twice(seen: Sequence[Sighting]) -> Iterator[Discrepancy]:
    event_id, counts = seen[0].event_id, Counter((one.place, one.name) for one in seen)
    for (place, name), count in counts.items():
        these = [one for one in seen if (one.place, one.name) == (place, name)]
        if place == "broker" and count > max(1, counts["outbox", name]):
            yield Discrepancy(Kind.DUPLICATE, event_id, name, "; ".join(map(_described, these[:10])))
        elif place == "applied" and count > 1:
            yield Discrepancy(Kind.APPLIED_TWICE, event_id, name, f"its query gives {count} rows")
        elif place == "inbox" and len({one.at for one in these}) > 1:  # equal: one database under two URLs
            yield Discrepancy(Kind.APPLIED_TWICE, event_id, name, f"it has marks in {count} inboxes")


def _of_receipt(kind: Kind, sent: Sighting, where: str, evidence: str) -> Discrepancy:
    return Discrepancy(
        kind, sent.event_id, where, evidence, sent.destination_no, datetime.fromtimestamp(sent.at or 0.0, UTC)
    )


def _described(one: Sighting) -> str:
    if one.place == "broker":
        return f"{one.name} {one.partition}/{one.offset}"
    return {"business": "a business row", "inbox": f"applied by {one.name}"}.get(one.place, f"an effect of {one.name}")


def _born(seen: Sequence[Sighting]) -> float | None:
    """When the event was added at the latest: a UUID of version 7 begins with that, else it was seen by then."""
    event_id = _uuid(seen[0].event_id)
    if event_id is not None and event_id.version == 7:
        return (event_id.int >> 80) / 1_000
    return min((one.at for one in seen if one.at is not None), default=None)


def _uuid(text: str) -> UUID | None:
    try:
        return UUID(text)
    except ValueError:
        return None
