"""From outcomes to a settlement: pure, so that every mixture of outcomes can be tested without broker or database.

Order rests on this: of each key, what was not confirmed stays, and so does everything behind it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, assert_never

from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unavailable, Unknown, Withheld
from pillarbox.events.partitions import is_ordered
from pillarbox.relay.batch import AllSent, Batch, behind
from pillarbox.relay.failures import Kind, judge
from pillarbox.relay.journal import Attempt
from pillarbox.relay.outages import MOST_DEAD, part_of, route_of
from pillarbox.relay.partitions import OrderingKeys
from pillarbox.relay.store import EVERY_KEY, Delivery, Hold, OrderingKey, Parked, Sent, SentParked
from pillarbox.retry import RetryPolicy

OnFailure = Literal["hold", "skip"]
Pause = Callable[[str], float]


class Rules(NamedTuple):
    """What decides: retries, whether later events of a key wait for a failed one, chance, and pauses.

    ``refused``: how many events a destination has refused for good since it last took one.
    """

    retry: RetryPolicy
    on_failure: OnFailure
    chance: Callable[[], float]
    pause: Pause
    refused: Callable[[str], int] = lambda destination: 0


@dataclass(slots=True)
class Decided:
    """What to write, and what it means.

    ``staying`` is the lowest id that stays in the queue, by partition. ``outage``: why the broker is out of reach.
    ``outages``: destinations, or routes, in trouble while the broker answers. ``refused``: events that were refused for
    good, by destination.
    """

    sent: Sequence[Sent] = field(default_factory=list)
    sent_parked: list[SentParked] = field(default_factory=list)
    parked: list[Parked] = field(default_factory=list)
    holds: dict[OrderingKey, Hold] = field(default_factory=dict)
    freed: list[OrderingKey] = field(default_factory=list)
    staying: dict[int, int] = field(default_factory=dict)
    outage: str | None = None
    answered: bool = False
    unknown: int = 0
    skipped: int = 0
    outages: dict[str, str] = field(default_factory=dict)
    refused: Counter[str] = field(default_factory=Counter)
    attempts: list[Attempt] = field(default_factory=list)


def decide(batch: Batch, outcomes: Sequence[Outcome], ordering_keys: OrderingKeys, rules: Rules) -> Decided:
    """One outcome for each event that the batch sent, in the same order."""
    found = Decided()
    if {*map(type, outcomes)} <= {Confirmed}:  # nearly always
        _all_confirmed(found, batch, outcomes)
    else:
        _Judge(found, batch, outcomes, ordering_keys, rules).go()
    found.answered = found.answered or bool(found.sent or found.sent_parked)
    return found


def _all_confirmed(found: Decided, batch: Batch, outcomes: Sequence[Outcome]) -> None:
    if batch.draining is None:
        found.sent = AllSent(batch.send, outcomes)
        return
    found.sent_parked = [
        SentParked(d.key, d.key_hash, o[0], o[1])  # type: ignore[misc,arg-type]
        for d, o in zip(batch.send, outcomes, strict=True)
    ]
    found.freed = [
        ordering_key for ordering_key, more in batch.draining.items() if not more and ordering_key not in batch.given_up
    ]


class _Judge:
    """The long way, event by event."""

    def __init__(
        self, found: Decided, batch: Batch, outcomes: Sequence[Outcome], ordering_keys: OrderingKeys, rules: Rules
    ) -> None:
        self._found = found
        self._sent: list[Sent] = []
        found.sent = self._sent
        self._round = batch
        self._pairs = list(zip(batch.send, outcomes, strict=True))
        self._ordering_keys = ordering_keys
        self._rules = rules
        self._taken = {d.message.destination for d, outcome in self._pairs if isinstance(outcome, Confirmed)}
        self._withheld: list[tuple[Delivery, OrderingKey]] = []
        self._stopped: set[OrderingKey] = set()  # one of it was not confirmed: whatever comes behind, waits
        self._unfinished: set[OrderingKey] = set()  # holds under which something stays parked

    def go(self) -> None:
        for delivery, outcome in self._pairs:
            if isinstance(outcome, Confirmed):
                self._confirmed(delivery, outcome)
                continue
            ordering_key = self._ordering_keys.of(delivery)
            if isinstance(outcome, Unknown):
                self._found.attempts.append(Attempt(delivery.key, "unknown", outcome.reason))
            if isinstance(outcome, Withheld):
                self._withheld.append((delivery, ordering_key))
            elif (
                ordering_key in self._stopped or self._hold_over(ordering_key) is not None
            ):  # its turn comes after the other's
                self._found.unknown += isinstance(outcome, Unknown)
                self._withheld.append((delivery, ordering_key))
            else:
                self._failed(delivery, ordering_key, outcome)
            self._stopped.add(ordering_key)
        for delivery, ordering_key in self._withheld:
            self._behind(delivery, ordering_key)
        draining: Mapping[OrderingKey, bool] = self._round.draining or {}
        self._found.freed = [
            ordering_key
            for ordering_key, more in draining.items()
            if not (
                more
                or ordering_key in self._unfinished
                or ordering_key in self._found.holds
                or ordering_key in self._round.given_up
            )
        ]

    def _confirmed(self, delivery: Delivery, outcome: Confirmed) -> None:
        if self._round.is_drain:
            self._found.sent_parked.append(
                SentParked(delivery.key, delivery.key_hash, outcome.partition, outcome.offset)
            )
        else:
            self._sent.append(Sent(delivery.key, outcome.partition, outcome.offset))

    def _failed(self, delivery: Delivery, ordering_key: OrderingKey, outcome: Rejected | Unavailable | Unknown) -> None:
        kind = classify(outcome)
        destination = delivery.message.destination
        found, rules = self._found, self._rules
        found.answered = found.answered or kind in ("permanent", "retryable")
        found.unknown += isinstance(outcome, Unknown)
        if kind == "permanent":
            found.refused[destination] += 1
        if kind == "destination-outage" or self._refuses_all(destination, kind):
            self._wait_for_destination(delivery, ordering_key, outcome, suspect=kind == "permanent")
            return
        verdict = judge(kind, delivery.attempts, rules.retry, rules.chance())
        if verdict.state == "BACK":
            found.outage = found.outage or outcome.reason
            self._withheld.append((delivery, ordering_key))
            return
        assert verdict.state in ("RETRY", "DEAD")
        reason = f"{kind}: {outcome.reason}"
        if isinstance(outcome, Rejected):
            found.attempts.append(Attempt(delivery.key, "rejected", outcome.reason))
        if self._round.is_drain and verdict.state == "RETRY":
            # Whatever is parked under a hold that drains is tried at once: only a hold of its own makes it wait.
            self._hold(delivery, ordering_key, "backoff", verdict.due_in, reason)
        elif not is_ordered(delivery.message.key, delivery.key_hash):
            pass  # no other event waits for it, and a hold for each such event would fill table and memory
        elif rules.on_failure == "hold":
            self._hold(
                delivery, ordering_key, "backoff" if verdict.state == "RETRY" else "dead", verdict.due_in, reason
            )
        else:
            found.skipped += 1
        state: Literal["RETRY", "DEAD"] = "RETRY" if verdict.state == "RETRY" else "DEAD"
        found.parked.append(Parked(delivery.key, ordering_key, state, verdict.due_in, verdict.attempts, reason))

    def _refuses_all(self, destination: str, kind: Kind) -> bool:
        """Is it not this event that is wrong, but the destination, which has taken none for long?"""
        refused = self._rules.refused(destination) + self._found.refused[destination]
        return kind == "permanent" and destination not in self._taken and refused > MOST_DEAD

    def _wait_for_destination(
        self, delivery: Delivery, ordering_key: OrderingKey, outcome: Rejected | Unavailable | Unknown, *, suspect: bool
    ) -> None:
        """Uncharged, until somebody has mended what the broker complains of.

        All of the destination waits, unless others of it got through or may do so: then it is this key's share of it
        that is in trouble, or the event's route. A ``suspect`` waits by itself as well, so that the next probe is
        another event: if that gets through, the suspect was to blame after all.
        """
        destination = delivery.message.destination
        route_wide = isinstance(outcome, Rejected) and not outcome.destination_wide and outcome.route_wide
        whole = not route_wide and destination not in self._taken
        place = destination if whole else route_of(delivery.message) if route_wide else part_of(destination)
        reason = f"{'every event is refused' if suspect else 'destination-outage'}: {outcome.reason}"
        due_in = self._rules.pause(place)
        self._found.outages.setdefault(place, outcome.reason)
        followed = self._rules.on_failure == "hold" and is_ordered(delivery.message.key, delivery.key_hash)
        if suspect or (not whole and (followed or self._round.is_drain)):
            self._hold(delivery, ordering_key, "outage", due_in, reason)
        if whole:
            self._hold(delivery, ordering_key, "outage", due_in, reason, whole=True)
        self._found.parked.append(Parked(delivery.key, ordering_key, "RETRY", due_in, delivery.attempts, reason))

    def _behind(self, delivery: Delivery, ordering_key: OrderingKey) -> None:
        """It waits: parked behind its hold, or where it is when its key has none."""
        hold = self._hold_over(ordering_key)
        if hold is None or self._round.is_drain:
            self._stay(delivery, ordering_key)
        else:
            self._found.parked.append(
                Parked(delivery.key, ordering_key, "HELD", None, delivery.attempts, behind(hold.head_id))
            )

    def _stay(self, delivery: Delivery, ordering_key: OrderingKey) -> None:
        if self._round.draining is not None:
            own = ordering_key in self._round.draining
            self._unfinished.add(ordering_key if own else ordering_key._replace(key_hash=EVERY_KEY))
            return
        number, row, _ = delivery.key
        self._found.staying[number] = min(row, self._found.staying.get(number, row))

    def _hold_over(self, ordering_key: OrderingKey) -> Hold | None:
        """A hold that this batch has brought."""
        holds = self._found.holds
        return holds.get(ordering_key) or holds.get(ordering_key._replace(key_hash=EVERY_KEY))

    def _hold(
        self,
        delivery: Delivery,
        ordering_key: OrderingKey,
        mode: Literal["backoff", "dead", "outage"],
        due_in: float | None,
        reason: str,
        *,
        whole: bool = False,
    ) -> None:
        on = ordering_key._replace(key_hash=EVERY_KEY) if whole else ordering_key
        self._found.holds[on] = Hold(on, mode, delivery.key.id, due_in, delivery.message.destination, reason)


def classify(outcome: Outcome) -> Kind:
    """The failure class of an outcome."""
    match outcome:
        case Confirmed():
            return "confirmed"
        case Rejected(destination_wide=True) | Rejected(route_wide=True):
            return "destination-outage"
        case Rejected(permanent=permanent):
            return "permanent" if permanent else "retryable"
        case Unknown(destination_healthy=True):
            return "unknown"
        case Unavailable(broker_reachable=True) | Unknown(broker_reachable=True):
            return "destination-outage"
        case Unavailable() | Withheld():
            return "unavailable"
        case Unknown():
            return "unknown-in-outage"
        case _:
            assert_never(outcome)
