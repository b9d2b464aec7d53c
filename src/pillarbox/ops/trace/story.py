"""From the facts about one event to its timeline and a verdict. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Final, Literal

from pillarbox.ops.sql.deliveries import DeliveryState
from pillarbox.ops.sql.marks import DEAD, IN_DOUBT
from pillarbox.ops.sql.replay import BURIED, REQUEUED
from pillarbox.ops.trace.facts import AtConsumer, Facts, InOutbox

Mood = Literal["good", "bad", "open", "person"]
"""A step went well, went wrong, is not over, or was somebody's decision."""

_AT_BROKER: Final = {
    "there": "read back at",
    "expired": "removed by retention or compaction from",
    "missing": "not at",
}


@dataclass(frozen=True, slots=True)
class Step:
    """``at`` is by the clock of its ``place``; None for what is so now. ``words`` are the server's or the person's."""

    at: datetime | None
    place: str
    what: str
    words: str = ""
    mood: Mood = "good"


@dataclass(frozen=True, slots=True)
class Verdict:
    """A ``name`` for programs, a sentence, and what to run next. ``fine``: nobody has to do anything."""

    name: str
    sentence: str
    command: str | None = None
    fine: bool = False


def timeline(facts: Facts) -> tuple[Step, ...]:
    """Place by place, and by time within each: clocks differ, and a receipt is often written after the mark."""
    steps = _in_outbox(facts.outbox) if facts.outbox else []
    if facts.archived_at:
        steps.append(Step(facts.archived_at, "outbox", "pruned, and copied to outbox_archive"))
    for one, presence in facts.at_broker:
        said = f"{_AT_BROKER[presence]} {_position(one)}"
        steps.append(Step(None, "broker", said, mood="bad" if presence == "missing" else "good"))
    return (*steps, *(step for one in facts.consumers for step in _by_time(_at_consumer(one))))


def verdict(facts: Facts) -> Verdict:
    """What needs a person comes first. Nothing is concluded from a place that did not answer."""
    if trouble := next(_troubles(facts), None):
        return trouble
    if silent := ", ".join(dict.fromkeys(gap.place for gap in facts.gaps if gap.failed)):
        return Verdict("unknown", f"Not known: no answer from {silent}.")
    applied = ", ".join(one.name for one in facts.consumers if one.applied_at)
    if facts.outbox is None:
        return _without_event(facts, applied)
    for one in facts.outbox.deliveries:
        if one.state == "SCHEDULED":
            return Verdict("scheduled", f"Scheduled for {one.due_at:%Y-%m-%d %H:%M:%S} UTC.", fine=True)
    if late := ", ".join(one.name for one in facts.consumers if one.named and not one.applied_at):
        return Verdict("not_applied", f"Sent, and not applied by {late} so far.", _reconcile(facts.outbox))
    if applied:
        return Verdict("applied", f"Sent, and applied by {applied}.", fine=True)
    return Verdict("sent", "The broker has confirmed it; no consumer is known to have applied it.", fine=True)


def _without_event(facts: Facts, applied: str) -> Verdict:
    if facts.archived_at:
        return Verdict("archived", f"Pruned and archived{f'; applied by {applied}' if applied else ''}.", fine=True)
    if applied:
        said = f"Applied by {applied}, and not in the outbox: pruned, of another outbox, or lost in a restore."
        return Verdict("not_in_outbox", said, "pillarbox reconcile --since 1h")
    return Verdict("not_found", "Not found: never committed, pruned, or of another outbox.")


def _troubles(facts: Facts) -> Iterator[Verdict]:
    deliveries = facts.outbox.deliveries if facts.outbox else ()
    if facts.outbox and facts.outbox.by_debezium and deliveries[0].state == "PENDING":
        said = "Committed. Debezium may have sent it: receipts are written later."
        yield Verdict("pending", said, "pillarbox cdc settle")
    for state in ("ORPHAN", "DEAD", "HELD", "RETRY", "PENDING", "BURIED"):
        yield from (_unsent(one) for one in deliveries if one.state == state)
    for one, presence in facts.at_broker:
        if presence == "missing" and facts.outbox:
            said = f"The receipt says {_position(one)}, and the broker does not have it there."
            yield Verdict("lost", said, _reconcile(facts.outbox))
    for consumer in facts.consumers:
        for effect in (one for one in consumer.effects if one.state in IN_DOUBT):
            said = f"{consumer.name} began {effect.step!r}, and its outcome is not known."
            yield Verdict("in_doubt", said, f"pillarbox effects show {effect.effect_id}")
        for source, reason in consumer.set_aside.items():
            which = shlex.join([facts.event_id, "--consumer", consumer.name, "--source", source])
            yield Verdict(
                "set_aside", f"{consumer.name} gave it up: {reason}", f"pillarbox dead-letters replay {which}"
            )


def _unsent(one: DeliveryState) -> Verdict:
    to, event_id = one.destination.name, one.event.event_id
    match one.state:
        case "ORPHAN":
            said = f"It has neither work nor a receipt for {to}: no relay will send it."
            return Verdict("orphan", said, f"pillarbox requeue {event_id}")
        case "DEAD":
            return Verdict("dead", f"Given up for {to}: {one.error}", f"pillarbox dead replay {event_id}")
        case "HELD":
            key = shlex.quote(one.event.key or event_id)
            return Verdict("held", f"Held for {to}: {one.error}", f"pillarbox held list --key {key}")
        case "RETRY":
            return Verdict("retry", f"It will be tried again for {to}; last error: {one.error}", "pillarbox status")
        case "BURIED":
            return Verdict("buried", f"Buried by a person: it will not be sent to {to}.")
        case _:
            return Verdict("pending", f"Committed, and waiting for a relay to send it to {to}.", "pillarbox status")


def _reconcile(found: InOutbox) -> str:
    return f"pillarbox reconcile --since {found.event.recorded_at:%Y-%m-%dT%H:%M:%S}Z"


def _in_outbox(found: InOutbox) -> list[Step]:
    event, place = found.event, found.name
    to = {number: one.name for number, one in enumerate(event.destinations)}
    past = []
    for tried in found.attempts or ():
        how = "no answer from" if tried.outcome == "unknown" else "refused by"
        past.append(
            Step(
                tried.attempted_at,
                place,
                f"{how} {to.get(tried.destination_no)} (relay {tried.relay})",
                tried.error,
                "bad",
            )
        )
    for done in found.replays:
        verb = next((one for one in (BURIED, REQUEUED) if done.reason.startswith(one)), "replayed: ")
        what = f"{verb.rstrip(': ')} for {to.get(done.destination_no)} by {done.replayed_by}"
        past.append(
            Step(done.replayed_at, place, what, f"{done.reason.removeprefix(verb)} (was: {done.error})", "person")
        )
    added = Step(event.recorded_at, place, f"{event.event_type} added and committed, row {event.id}")
    return [added, *_by_time(past), *(_state(one, place) for one in found.deliveries)]


def _state(one: DeliveryState, place: str) -> Step:
    if one.state == "SENT":
        return Step(one.at, place, f"sent to {_position(one)} (relay {one.relay})")
    due = f", due {one.due_at:%Y-%m-%d %H:%M:%S}" if one.due_at else ""
    since = one.at if one.state in ("DEAD", "HELD") else None
    return Step(
        since,
        place,
        f"{one.state} for {one.destination.name}{due}",
        one.error or "",
        "bad" if one.state in ("DEAD", "ORPHAN") else "open",
    )


def _at_consumer(one: AtConsumer) -> Iterator[Step]:
    for effect in one.effects:
        what = f"effect {effect.step}: {effect.state} (attempt {effect.attempts})"
        if effect.step.startswith(":deaths"):
            what = f"begun and not finished by {effect.attempts} of its processes"
        if effect.step.startswith(":attempts"):  # a consumer keeps this count among its effects
            what = f"attempt {effect.attempts} failed"
        yield Step(
            effect.started_at,
            one.name,
            "set aside" if effect.state == DEAD else what,
            effect.error or "",
            "bad" if effect.error else "good" if effect.state == "done" else "open",
        )
    for source, letter in one.dead_letters:
        yield Step(letter.at, one.name, f"among its dead letters of {source}, at {letter.place}", letter.reason, "bad")
    yield (
        Step(one.applied_at, one.name, "applied")
        if one.applied_at
        else Step(None, one.name, "no mark in its inbox", mood="open")
    )


def _position(one: DeliveryState) -> str:
    numbers = "/".join(str(number) for number in (one.partition, one.offset) if number is not None)
    return f"{one.destination.name} {numbers}".strip()


def _by_time(steps: Iterable[Step]) -> list[Step]:
    return sorted(steps, key=lambda one: one.at.timestamp() if one.at else float("inf"))
