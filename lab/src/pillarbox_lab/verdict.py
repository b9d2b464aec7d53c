"""Classify events as ghosts, losses or duplicates by comparing what the servers store.

The lab reads the servers after all processes have finished their work, and never trusts the logs of the code under
test. An event that still waits in the outbox is not lost, because the next relay will publish it. A dead letter is not
lost either, because an operator can replay it.

The *business row* is the application's own data, which it commits with the event. An *effect* is the row that a
consumer writes when it applies the event.

* Ghost: the broker or a consumer has the event, but there is no business row.
* Loss: there is a business row, but no message, no effect, and nothing left to publish.
* Duplicate: the broker has more than one message for the event.
* Applied twice: a consumer has applied the event more than once.
* Not applied: the broker has the event, but a consumer has not applied it.
* Nothing: none of the above.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import reduce
from typing import Final

from pillarbox.support.text.i18n import gettext
from pillarbox_lab.model import Facts, FaultResult, NotVisible, Row, Verdict


class OutboxState(Enum):
    """Whether the outbox can still publish an event. The values are clauses of a verdict's description."""

    NONE = gettext("the outbox has nothing left to publish")
    WAITING = gettext("the event waits in the outbox and will be published when a relay runs")
    DEAD_LETTERED = gettext("the event is a dead letter, which an operator can replay")
    UNKNOWN = gettext("the outbox could not be read")


OUTCOME_NAMES: Final[Mapping[FaultResult, str]] = {
    FaultResult.GHOST: gettext("ghost"),
    FaultResult.LOSS: gettext("loss"),
    FaultResult.DUPLICATE: gettext("duplicate"),
    FaultResult.APPLIED_TWICE: gettext("applied twice"),
    FaultResult.NOT_APPLIED: gettext("not applied"),
    FaultResult.NOTHING: gettext("no anomaly"),
}

_WAITING_STATUSES: Final = frozenset({"PENDING", "PROCESSING", "RETRY", "SCHEDULED", "HELD"})
_DEAD_LETTER_STATUSES: Final = frozenset({"DEAD", "DISCARDED"})


def judge(facts: Facts, consumers: Sequence[str]) -> Verdict:
    """Return the verdict on one event. ``consumers`` names the consumers that should have applied it.

    >>> from pillarbox_lab.model import EventId, Record, Row
    >>> lost = judge(Facts(EventId("e"), Row("lab_alarm", {}), records=()), [])
    >>> lost.database, lost.broker, sorted(lost.outcomes)
    (True, False, [<FaultResult.LOSS: 'loss'>])
    """
    committed = facts.business is not None
    copies = None if isinstance(facts.records, NotVisible) else len(facts.records)
    applied = {consumer: len(facts.effects.get(consumer, ())) for consumer in consumers}
    state = outbox_state(facts.outbox)
    outcomes = frozenset(_classify(committed, copies, applied, state)) or frozenset({FaultResult.NOTHING})
    return Verdict(
        facts.event_id,
        database=committed,
        broker=None if copies is None else copies > 0,
        outcomes=outcomes,
        applied=applied,
        sentence=_describe(facts, copies, applied, state, outcomes),
    )


def outbox_state(outbox: Row | NotVisible | None) -> OutboxState:
    """Interpret the status in the event's outbox row. A missing row or a status such as SENT gives NONE."""
    if isinstance(outbox, NotVisible):
        return OutboxState.UNKNOWN
    status = None if outbox is None else outbox.columns.get("status")
    if status in _WAITING_STATUSES:
        return OutboxState.WAITING
    return OutboxState.DEAD_LETTERED if status in _DEAD_LETTER_STATUSES else OutboxState.NONE


def _classify(
    committed: bool, copies: int | None, applied: Mapping[str, int], state: OutboxState
) -> Iterator[FaultResult]:
    """Yield an event's anomalies.

    ``copies`` is the number of its messages in the broker, or None if the broker could not be read. ``applied`` has the
    number of times that each consumer applied it.
    """
    was_applied = any(applied.values())
    if not committed and (copies or was_applied):
        yield FaultResult.GHOST
    if committed and copies == 0 and not was_applied and state is OutboxState.NONE:
        yield FaultResult.LOSS
    if copies is not None and copies > 1:
        yield FaultResult.DUPLICATE
    if any(times > 1 for times in applied.values()):
        yield FaultResult.APPLIED_TWICE
    if copies and not all(applied.values()):
        yield FaultResult.NOT_APPLIED


def _describe(
    facts: Facts, copies: int | None, applied: Mapping[str, int], state: OutboxState, outcomes: frozenset[FaultResult]
) -> str:
    clauses: list[str] = [
        gettext("The database has the row") if facts.business is not None else gettext("The database has no row"),
        _describe_broker(facts, copies),
    ]
    if facts.business is not None and copies == 0 and not any(applied.values()):
        clauses.append(state.value)
    if copies != 0 or any(applied.values()):  # a consumer may have received the event
        clauses += [_describe_consumer(consumer, times) for consumer, times in applied.items()]

    description = reduce(lambda first, second: gettext("{first}; {second}", first=first, second=second), clauses)
    names = [
        OUTCOME_NAMES[outcome] for outcome in FaultResult if outcome in outcomes and outcome is not FaultResult.NOTHING
    ]
    if not names:
        return gettext("{description}.", description=description)
    return gettext("{description}: {outcomes}.", description=description, outcomes=join_with_commas(names))


def join_with_commas(texts: Sequence[str]) -> str:
    """Join one or more translatable texts into a translatable text. `str.join` would return a plain string."""
    return reduce(lambda first, second: gettext("{first}, {second}", first=first, second=second), texts)


def _describe_broker(facts: Facts, copies: int | None) -> str:
    if isinstance(facts.records, NotVisible):
        return gettext("the broker could not be read ({reason})", reason=facts.records.why)
    if not copies:
        return gettext("the broker holds nothing")
    positions = ", ".join(record.position for record in facts.records)
    if copies == 1:
        return gettext("the broker holds one record ({position})", position=positions)
    return gettext("the broker holds {n} records ({positions})", n=copies, positions=positions)


def _describe_consumer(consumer: str, times: int) -> str:
    return {
        0: gettext("{consumer} has not applied it", consumer=consumer),
        1: gettext("{consumer} applied it once", consumer=consumer),
        2: gettext("{consumer} applied it twice", consumer=consumer),
    }.get(times, gettext("{consumer} applied it {n} times", consumer=consumer, n=times))


@dataclass(frozen=True, slots=True)
class Tally:
    """The totals of a run with one consumer.

    Attributes:
        orders: Committed business rows.
        events: Events in the outbox.
        published: Distinct events in the broker.
        applied: Distinct events that the consumer applied.
        ghosts: Events that were published or applied without a business row.
        losses: Business rows whose event the consumer never applied.
        duplicates_delivered: Repeated deliveries to the consumer, or None if deliveries were not counted.
        applied_twice: Events that the consumer applied more than once.
    """

    orders: int
    events: int
    published: int
    applied: int
    ghosts: int
    losses: int
    duplicates_delivered: int | None
    applied_twice: int

    @property
    def is_consistent(self) -> bool:
        """Whether each business row had exactly one effect, and there was no other effect."""
        return self.ghosts == 0 and self.losses == 0 and self.applied_twice == 0


def tally_outcomes(
    orders: Collection[str], events: int, published: Sequence[str], applied: Sequence[str], deliveries: int | None
) -> Tally:
    """Classify every event by the rules of `judge`, and add up the outcomes.

    Args:
        orders: The event ID of each business row.
        events: The number of events in the outbox.
        published: The event ID of each message in the broker.
        applied: The event ID of each row that the consumer wrote.
        deliveries: The number of messages that the consumer received, if known.
    """
    committed = set(orders)
    copies = Counter(published)
    effects = Counter(applied)

    # There is only one consumer, so its name is left empty below.
    outcomes = Counter(
        outcome
        for event_id in committed | copies.keys() | effects.keys()
        for outcome in _classify(event_id in committed, copies[event_id], {"": effects[event_id]}, OutboxState.NONE)
        # NOT_APPLIED is counted as a loss below, but an event without a business row cannot be lost.
        if outcome is not FaultResult.NOT_APPLIED or event_id in committed
    )

    return Tally(
        orders=len(committed),
        events=events,
        published=len(copies),
        applied=len(effects),
        ghosts=outcomes[FaultResult.GHOST],
        losses=outcomes[FaultResult.LOSS] + outcomes[FaultResult.NOT_APPLIED],
        duplicates_delivered=None if deliveries is None else max(0, deliveries - len(effects)),
        applied_twice=outcomes[FaultResult.APPLIED_TWICE],
    )
