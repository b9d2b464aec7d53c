"""The Python API for dead letters. It reads and changes them with the same code as `pillarbox failures`."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, fields
from datetime import datetime
from typing import Final
from uuid import UUID

from pillarbox.core.relay.sql.repair.failures import FailureFilter
from pillarbox.errors import ConfigError
from pillarbox.events.message import Message, to_headers
from pillarbox.ops.repair.actions import REPLAY_RATE, Action
from pillarbox.ops.repair.plan import Plan, make_plan
from pillarbox.ops.sql.consumer_failures import ParkedMessage
from pillarbox.ops.sql.failure_groups import FailureDetails, FailureSummary
from pillarbox.ops.sql.failures import Failures
from pillarbox.ops.sql.retention import describe_old_events

_MAX_LIMIT: Final = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetter:
    """An event that has no attempts left, in one consumer or for one destination of the relay.

    Attributes:
        event_id: The event's ID, or ``row:NUMBER`` if the event was deleted from the outbox.
        event_type: The name of the event's type. It is empty if the type is unknown.
        key: The ordering key, or None.
        consumer: The consumer's name, or None if the relay could not publish the event.
        destination: The topic or exchange. For a consumer, the topic or queue that it reads.
        destination_no: The position of that destination among those of the event, from 0. It is 0 for a consumer.
        error: The last error. It may quote the payload.
        error_at: The time of the last failure, in UTC.
        attempts: The number of failed attempts since the last replay.
        replays: How often it has been replayed.

    Example:
        for letter in dead_letters.list():
            print(letter.event_id, letter.consumer or "relay", letter.error)
    """

    event_id: str
    event_type: str
    key: str | None
    consumer: str | None
    destination: str
    destination_no: int
    error: str
    error_at: datetime
    attempts: int
    replays: int


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditRecord:
    """An earlier action on a dead letter, from Python, a command or the dashboard.

    Attributes:
        action: What was done, such as ``"replay"``.
        at: When it was done, in UTC.
        by: The name of the person or program.
        reason: The reason that they gave.

    Example:
        for record in dead_letters.show(letter).history:
            print(record.at, record.by, record.action, record.reason)
    """

    action: str
    at: datetime
    by: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetterDetails:
    """The contents and the history of a dead letter. Nothing is masked.

    Attributes:
        payload: The body, which may be malformed.
        content_type: The media type of ``payload``. It is empty if the message has none.
        headers: The message's headers, including those that Pillarbox adds.
        traceback: The traceback of the handler's last error. It is empty for the relay.
        history: The earlier actions on this dead letter, oldest first.

    Example:
        order = json.loads(dead_letters.show(letter).payload)
    """

    payload: bytes
    content_type: str
    headers: Mapping[str, str]
    traceback: str
    history: Sequence[AuditRecord]


class DeadLetters:
    """Lists, shows, replays and discards the dead letters of the relay and of all consumers in one database.

    Get this object from `pillarbox.Pillarbox.dead_letters`, `pillarbox.dead_letters_for` or
    `pillarbox.frameworks.django.dead_letters_for`. Its changes go to the same audit log as those of
    ``pillarbox failures``. Unlike that command, it never changes an event that is still being retried.

    Each call opens and closes its own connection, and raises `DatabaseError` if the database cannot be used.
    The calls are thread-safe and blocking. In async code, use ``asyncio.to_thread``.

    Example:
        dead_letters = box.dead_letters()
        timed_out = dead_letters.list(consumer="stock", error="TimeoutError")
        dead_letters.replay(timed_out, by="ann", reason="the warehouse is reachable again")
    """

    def __init__(self, open_failures: Callable[[str | None], AbstractContextManager[Failures]]) -> None:
        self._open_failures = open_failures  # Its argument selects one consumer.

    def list(
        self,
        *,
        consumer: str | None = None,
        event_type: str | None = None,
        destination: str | None = None,
        key: str | None = None,
        error: str | None = None,
        limit: int = 100,
        offset: int = 0,
    ) -> Sequence[DeadLetter]:
        """List the dead letters that match all of the given filters.

        Args:
            consumer: Only those of this consumer. Defaults to the relay and all consumers.
            event_type: Only events whose type has this name.
            destination: Only events for this topic, exchange or queue.
            key: Only events with this ordering key.
            error: Only events whose error contains this text.
            limit: The maximum number of results, up to 10,000. Defaults to 100.
            offset: The number of matches to leave out at the start. Defaults to 0.

        Returns:
            The relay's dead letters, and then those of each consumer, each oldest first.

        Raises:
            FailureNotFoundError: The consumer has never run on this database (PB-050).
            ConfigError: A filter is not a string, or ``limit`` or ``offset`` is out of range (PB-001).
        """
        if not 1 <= limit <= _MAX_LIMIT or offset < 0:
            raise ConfigError(
                f"Cannot list dead letters with limit={limit} and offset={offset}.",
                fix=f"Pass a limit from 1 to {_MAX_LIMIT:,}, and an offset of 0 or more.",
            )

        filters = {"event_type": event_type, "destination": destination, "key": key, "error": error}
        _check_strings(**{name: value for name, value in filters.items() if value is not None})
        criteria = FailureFilter(event_type=event_type, destination=destination, error=error, key=key, state="DEAD")
        with self._open_failures(consumer) as failures:
            return _to_dead_letters(failures.read_page(criteria, limit, offset))

    def find(self, event_id: UUID | str, *, consumer: str | None = None) -> Sequence[DeadLetter]:
        """Find the dead letters of one event.

        Args:
            event_id: The event's ID.
            consumer: Only that of this consumer. Defaults to the relay and all consumers.

        Returns:
            One dead letter for each destination and each consumer in which the event is dead. There may be none.

        Raises:
            FailureNotFoundError: The consumer has never run on this database (PB-050).
        """
        _check_strings(event_id=str(event_id))
        with self._open_failures(consumer) as failures:
            return _to_dead_letters(failures.read_page([str(event_id)], _MAX_LIMIT))

    def show(self, letter: DeadLetter) -> DeadLetterDetails:
        """Read a dead letter's payload, headers, traceback and history.

        Args:
            letter: A result of `list` or `find`.

        Returns:
            The current details.

        Raises:
            FailureNotFoundError: The event was deleted, or the consumer has since handled or discarded it (PB-050).
        """
        _check_dead_letter(letter)
        with self._open_failures(None) as failures:
            owners = [owner for owner in failures.owners if owner.name == letter.consumer]
            (details,) = Failures(owners).get(letter.event_id)
        return _to_details(details, letter.destination_no)

    def replay(
        self,
        letters: DeadLetter | Iterable[DeadLetter],
        *,
        by: str,
        reason: str,
        rate: float = REPLAY_RATE,
        allow_old: bool = False,
    ) -> int:
        """Give dead letters a new set of attempts. They keep their event IDs, and their keys keep their order.

        This does not wait for the relay or the consumer to try them. A dead letter that was replayed or discarded
        after you read it is left out, even if it has failed again. So you can safely repeat an interrupted call.

        Args:
            letters: One or more results of `list` or `find`.
            by: The name of the person or program, for the audit log (1 to 255 characters).
            reason: The reason, for the audit log.
            rate: The maximum number of dead letters per second, or 0 for no limit. Defaults to 500.
            allow_old: Also publish events that are so old that a consumer may have pruned them from its inbox.
                If an earlier attempt did arrive, that consumer would handle the event twice. Defaults to False.

        Returns:
            The number of dead letters that were replayed.

        Raises:
            ConfigError: An argument is invalid, or an event needs ``allow_old``. Nothing was replayed (PB-001).
        """
        _check_strings(by=by, reason=reason)
        if not rate >= 0:
            raise ConfigError(f"rate cannot be {rate}.", fix="Pass a positive number, or 0 for no limit.")

        with self._open_failures(None) as failures:
            plan = _make_plan(failures, "replay", letters)
            if plan.old_events and not allow_old:
                raise ConfigError(describe_old_events(plan.old_events), fix="To accept that, pass allow_old=True.")
            return plan.apply(by=by, reason=reason, rate=rate).changed

    def discard(self, letters: DeadLetter | Iterable[DeadLetter], *, by: str, reason: str) -> int:
        """Never try these dead letters again, and let the later events of their keys continue.

        A consumer's copy of the event is deleted. A dead letter that was replayed or discarded after you read it is
        left out, even if it has failed again.

        Args:
            letters: One or more results of `list` or `find`.
            by: The name of the person or program, for the audit log (1 to 255 characters).
            reason: The reason, for the audit log.

        Returns:
            The number of dead letters that were discarded.

        Raises:
            ConfigError: An argument is invalid. Nothing was discarded (PB-001).
        """
        _check_strings(by=by, reason=reason)
        with self._open_failures(None) as failures:
            return _make_plan(failures, "discard", letters).apply(by=by, reason=reason).changed


def _make_plan(failures: Failures, action: Action, letters: DeadLetter | Iterable[DeadLetter]) -> Plan:
    """Plan the action for exactly these dead letters. Their events may also have failed elsewhere."""
    selected = list(letters) if isinstance(letters, Iterable) else [letters]
    for letter in selected:
        _check_dead_letter(letter)

    unchanged = set(selected)
    event_ids = [letter.event_id for letter in selected]
    return make_plan(
        failures, action, event_ids, only=lambda failure: failure.state == "DEAD" and _to_letter(failure) in unchanged
    )


def _check_strings(**arguments: object) -> None:
    for name, value in arguments.items():
        if not isinstance(value, str):
            raise ConfigError(
                f"`{name}` must be a string, got {type(value).__name__}.",
                fix="Pass the name of a class or user, and convert a number or UUID with str().",
            )
        if "\0" in value:
            raise ConfigError(f"`{name}` contains a NUL character.", fix="Remove that character.")


def _check_dead_letter(letter: object) -> None:
    if not isinstance(letter, DeadLetter):
        raise ConfigError(
            f"Expected a DeadLetter, got {type(letter).__name__}.", fix="Use the results of list() or find(event_id)."
        )


def _to_letter(failure: FailureSummary) -> DeadLetter:
    return DeadLetter(**{field.name: getattr(failure, field.name) for field in fields(DeadLetter)})


def _to_dead_letters(failures: Iterable[FailureSummary]) -> list[DeadLetter]:
    return [_to_letter(failure) for failure in failures if failure.state == "DEAD"]


def _to_details(details: FailureDetails, destination_no: int) -> DeadLetterDetails:
    message = details.message
    return DeadLetterDetails(
        payload=message.payload,
        content_type=message.content_type,
        headers=_read_headers(message),
        traceback=details.traceback,
        history=[
            AuditRecord(action=record.action, at=record.acted_at, by=record.acted_by, reason=record.reason)
            for record in details.repairs
            if record.destination_no == destination_no
        ],
    )


def _read_headers(message: Message | ParkedMessage) -> dict[str, str]:
    if isinstance(message, ParkedMessage):
        return dict(json.loads(message.headers))

    try:
        return dict(to_headers(message))
    except (ValueError, AttributeError):
        # Another program stored headers that are not a JSON object. The dead letter's error already reports that.
        return dict(to_headers(message._replace(headers=None)))
