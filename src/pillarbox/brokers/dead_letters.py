"""A consumer's dead letters: where they go, what they carry, and how they are looked at and sent to it again.

Each broker keeps them in its own way: see ``dead_letters.py`` in its folder.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple, Protocol

from pillarbox import faultpoints
from pillarbox.brokers import retries
from pillarbox.brokers.consuming import Incoming
from pillarbox.events.cloudevents import to_plain
from pillarbox.events.codec import format_utc
from pillarbox.events.ids import read_event_id
from pillarbox.events.message import ID, RESERVED_HEADERS, TYPE
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.consumer.deadletters")

REASON: Final = "deadLetterReason"
ATTEMPTS: Final = "deadLetterAttempts"
CONSUMER: Final = "deadLetterConsumer"
SOURCE: Final = "deadLetterSource"
POSITION: Final = "deadLetterPosition"
AT: Final = "deadLetterAt"
LEFT_OUT: Final = "deadLetterLeftOut"
"""Names of original headers for which there was no room beside the others."""

ADDED: Final = frozenset({REASON, ATTEMPTS, CONSUMER, SOURCE, POSITION, AT, LEFT_OUT})

REPLAYED: Final = "deadLetterReplayed"
"""In a topic of dead letters: this record says that the one at that position went back to its consumer."""
REPLAYED_BY: Final = "deadLetterReplayedBy"
REPLAYED_AT: Final = "deadLetterReplayedAt"
REPLAY_REASON: Final = "deadLetterReplayReason"

_MAX_NAMES: Final = 500
"""Characters of the names in LEFT_OUT."""
_SHORT_REASON: Final = 100
"""Characters of the reason that are kept if all of it does not fit."""
_MAX_OF_EVENT: Final = 1_000
"""Characters. A longer header was not written by an outbox, whatever it is called."""


def dead_name(source: str, consumer: str) -> str:
    """The topic or queue that takes what ``consumer`` gave up on ``source``."""
    return f"{source}.{consumer}.dead"


def dead_headers(
    incoming: Incoming, consumer: str, position: str, reason: str, attempts: int, at: datetime | None = None
) -> list[tuple[str, str]]:
    """Headers to add to the original ones. ``position`` is where the original stood, in the broker's own terms."""
    return [
        (REASON, reason),
        (ATTEMPTS, str(attempts)),
        (CONSUMER, consumer),
        (SOURCE, incoming.source),
        (POSITION, position),
        (AT, format_utc(at or datetime.now(UTC))),
    ]


def without_dead_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """The headers that the message had before it was given up."""
    return {name: value for name, value in headers.items() if name not in ADDED}


def fitting_headers(
    headers: Mapping[str, Any], added: Mapping[str, str], fits: Callable[[dict[str, Any]], bool]
) -> dict[str, Any]:
    """The headers of a copy, for brokers that bound their size: refused for it, a message would never leave.

    The original headers are kept if at all possible: the reason is shortened first, and then our own remarks are left
    out. If that is not enough, the largest original headers are left out and named in ``deadLetterLeftOut``. The
    headers that identify the event go last, because it could not be replayed without them.
    """
    complete = {**headers, **added}
    if fits(complete):
        return complete
    shortened = {
        **complete,
        **{name: added[name][:_SHORT_REASON] for name in (REASON, retries.REASON) if name in added},
    }
    remarks = [retries.REASON, CONSUMER, SOURCE, POSITION, retries.POSITION, AT, ATTEMPTS, REASON]
    for count in range(len(remarks) + 1):
        if fits(candidate := {name: value for name, value in shortened.items() if name not in remarks[:count]}):
            return candidate

    sizes = {name: len(_text(value)) for name, value in headers.items() if name not in added}
    by_size = sorted(sizes, key=lambda name: -sizes[name])
    of_event = [name for name in by_size if name in RESERVED_HEADERS and sizes[name] <= _MAX_OF_EVENT]
    others = [name for name in by_size if name not in of_event]
    order = [*others, *remarks, LEFT_OUT, *sorted(of_event, key=lambda name: name in (ID, TYPE))]

    def leave_out(count: int) -> dict[str, Any]:
        names, dropped = ", ".join(map(_text, others[:count]))[:_MAX_NAMES], {retries.REASON, *order[:count]}
        return {name: value for name, value in {**shortened, LEFT_OUT: names}.items() if name not in dropped}

    # A binary search, because a message can have tens of thousands of headers and ``fits`` encodes all of them.
    return leave_out(bisect_left(range(len(order)), True, lo=1, key=lambda count: fits(leave_out(count))))


def _text(value: object) -> str:
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)


# Looking at them ------------------------------------------------------------------------------------------------------


class DeadMessage(NamedTuple):
    """One message that the consumer gave up.

    ``place`` is where it stands among the dead letters: partition/offset, on NATS its sequence, or on RabbitMQ its
    number from the head of the queue, which changes when others leave. ``headers`` are the original ones and those that
    say why it is here. ``handle`` is the broker's own.
    """

    place: str
    key: str | None
    headers: dict[str, str]
    size: int
    handle: Any

    @property
    def event_id(self) -> str:
        """The event's id; empty for a message that had none."""
        return read_event_id(self.headers)

    @property
    def event_type(self) -> str:
        """The event's type; empty for a message that had none."""
        return to_plain(self.headers).get(TYPE, "")

    @property
    def reason(self) -> str:
        """Why it was given up."""
        return self.headers.get(REASON, "")

    @property
    def attempts(self) -> str:
        """How often it was tried, as it was noted."""
        return self.headers.get(ATTEMPTS, "")

    @property
    def given_up_at(self) -> str:
        """When, in RFC 3339."""
        return self.headers.get(AT, "")

    @property
    def position(self) -> str:
        """Where the original stood in its source."""
        return self.headers.get(POSITION, "")


class ReplayRequest(NamedTuple):
    """Who wants a replay, and why: for the record."""

    by: str
    reason: str
    at: datetime


class DeadLetterQueue(Protocol):
    """The dead letters of one consumer and one of its sources. One thread; every call has a deadline."""

    def open(self) -> None:
        """Connect. Raises BrokerUnavailableError (PB-005), AccessDeniedError (PB-008), SourceMissingError (PB-042: there is no such
        topic or queue) or MissingDependencyError (PB-003)."""
        ...

    def messages(self) -> Iterator[DeadMessage]:
        """Those that are there when it is called and were not replayed, the oldest first."""
        ...

    def send(self, message: DeadMessage, request: ReplayRequest) -> None:
        """Put a copy where its consumer, and no other, gets it; BrokerUnavailableError when it is not safely there."""
        ...

    def remove(self, message: DeadMessage, request: ReplayRequest) -> None:
        """It was sent: take it out of the dead letters, or note that it left. ``messages`` does not give it again.

        Called before ``messages`` is asked for the next one.
        """
        ...

    def close(self) -> None:
        """Let go; what was looked at stays where it is."""
        ...


# Sending them again ---------------------------------------------------------------------------------------------------


class Choice(NamedTuple):
    """Which dead letters: those of these event ids (all without any) whose reason contains ``reason``, ``limit`` at
    most. One without an event id is named by its place."""

    ids: frozenset[str] = frozenset()
    event_type: str | None = None
    reason: str | None = None
    limit: int | None = None

    def takes(self, message: DeadMessage) -> bool:
        """True when it is one of them, but for the limit."""
        named = not self.ids or message.event_id in self.ids or message.place in self.ids
        typed = self.event_type is None or message.event_type == self.event_type
        return named and typed and (self.reason is None or self.reason in message.reason)


class Replayed(NamedTuple):
    """How many matched, how many were sent, and which ids of the choice are not among the dead letters."""

    matched: int
    replayed: int
    missing: list[str]


def chosen(queue: DeadLetterQueue, choice: Choice) -> Iterator[DeadMessage]:
    """The dead letters of the choice, the oldest first."""
    left = choice.limit
    for message in queue.messages():
        if left is not None and left <= 0:
            return
        if choice.takes(message):
            left = None if left is None else left - 1
            yield message


def replay(
    queue: DeadLetterQueue,
    choice: Choice,
    request: ReplayRequest,
    *,
    dry_run: bool = False,
    told: Callable[[DeadMessage], object] = lambda message: None,
) -> Replayed:
    """Send the dead letters of the choice again, one after the other, each noted in the log; ``told`` hears of each.

    Each is sent first, confirmed, and removed afterwards: a crash between the two leaves both, so that its consumer may
    get it twice, and its inbox knows it. An error ends it; what was not sent is still a dead letter.
    """
    seen: set[str] = set()
    matched = replayed = 0
    for message in chosen(queue, choice):
        matched += 1
        seen |= {message.event_id, message.place}
        if not dry_run:
            queue.send(message, request)
            faultpoints.reach("dead-letters.sent")
            queue.remove(message, request)
            replayed += 1
            _log.info(
                "dead letter %s (event %s, %s) goes to its consumer again, by %s: %s; it was given up for: %s",
                message.place,
                message.event_id or "without id",
                message.event_type or "no type",
                request.by,
                request.reason,
                message.reason,
            )
        told(message)
    return Replayed(matched, replayed, sorted(choice.ids - seen))


def headers_again(message: DeadMessage, request: ReplayRequest) -> list[tuple[str, str]]:
    """The headers to add in the retry topic or queue: due at once, with no failed attempt so far."""
    reason = f"replayed by {request.by}: {request.reason}"
    return retries.retry_headers(message.position, 0.0, reason, attempts=0, now=request.at)


def note_headers(message: DeadMessage, request: ReplayRequest) -> list[tuple[str, str]]:
    """On a log, from which nothing is removed: the headers of a record without body that says it was sent again."""
    found = [
        (REPLAYED, message.place),
        (REPLAYED_BY, request.by),
        (REPLAYED_AT, format_utc(request.at)),
        (REPLAY_REASON, request.reason),
    ]
    return [(ID, message.event_id), *found] if message.event_id else found


def replayed_place(headers: Mapping[str, str]) -> str | None:
    """If the record is a replay note, return the place of the dead letter that was replayed.

    A dead letter keeps its producer's headers, so it may contain a forged ``deadLetterReplayed``. Every dead letter in
    a log has a reason, which the consumer writes and a producer cannot remove. A note never has one.
    """
    return None if REASON in headers else headers.get(REPLAYED)


def not_replayed(messages: Sequence[DeadMessage]) -> list[DeadMessage]:
    """Of all records of such a log, the dead letters that no note speaks of."""
    gone = {replayed_place(message.headers) for message in messages}
    return [message for message in messages if replayed_place(message.headers) is None and message.place not in gone]
