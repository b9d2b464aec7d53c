"""Discrepancies: events about which the business tables, the outbox, the broker and the consumers disagree.

`pillarbox reconcile` writes them to a JSON Lines file, which `requeue` and `failures replay` read.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from pathlib import Path

import msgspec

from pillarbox.errors import InvalidFileError


class DiscrepancyKind(StrEnum):
    """The kinds of discrepancy, from the producer to the consumer. See `docs/reference/monitoring.md`."""

    NO_EVENT = "no_event"
    NO_BUSINESS_ROW = "no_business_row"
    ORPHAN = "orphan"  # The event is neither queued nor published.
    DEAD = "dead"  # A relay made the event a dead letter.
    LOST = "lost"  # The broker confirmed the event, but does not have it.
    GHOST = "ghost"  # The broker or a consumer has an event that is not in any outbox.
    DUPLICATE = "duplicate"
    CONSUMER_DEAD_LETTER = "consumer_dead_letter"
    CONSUMER_WAITING = "consumer_waiting"  # A consumer has stored the event, and will handle it later.
    BEHIND = "behind"  # A consumer has not reached the event yet.
    NOT_APPLIED = "not_applied"  # A consumer has processed later events, but not this one.
    APPLIED_TWICE = "applied_twice"
    IN_DOUBT = "in_doubt"  # A consumer called an external service for the event, and the outcome is unknown.


@dataclass(frozen=True, slots=True)
class Discrepancy:
    """An inconsistency concerning one event.

    Attributes:
        where: The topic or consumer.
        destination_no: The index of the event's destination, if the discrepancy concerns only one destination.
        sent_at: When the event was published, or None. `requeue` uses this time to detect whether the event has been
            published again in the meantime.
    """

    kind: DiscrepancyKind
    event_id: str
    where: str = ""
    evidence: str = ""
    destination_no: int | None = None
    sent_at: datetime | None = None

    def to_json_line(self) -> bytes:
        return msgspec.json.encode(self) + b"\n"


def read_file(path: Path) -> Iterator[Discrepancy]:
    """Yield the discrepancies in a file. Raises InvalidFileError (PB-078) at the first invalid line."""
    decoder = msgspec.json.Decoder(Discrepancy)
    line_number = 0
    try:
        with path.open(encoding="utf-8-sig") as lines:
            for line in lines:
                line_number += 1
                if line.strip():
                    yield decoder.decode(line)
    except OSError as error:
        raise InvalidFileError(f"{path} cannot be read: {error.strerror}.") from error
    except UnicodeDecodeError as error:
        raise InvalidFileError(f"{path} is not UTF-8.", fix="Save it as UTF-8.") from error
    except msgspec.DecodeError as error:
        raise InvalidFileError(f"Line {line_number} of {path} was not written by `reconcile`: {error}.") from error


def read_validated_file(path: Path) -> Iterator[Discrepancy]:
    """Validate the whole file before yielding anything, so that a damaged file cannot cause a partial repair."""
    if path.exists() and not path.is_file():
        raise InvalidFileError(f"{path} is not a regular file, so it cannot be read twice.")
    deque(read_file(path), maxlen=0)  # Read every line and discard the results.
    return read_file(path)
