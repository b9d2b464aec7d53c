"""What does not add up about one event, and the file of such lines that ``reconcile`` writes and the repairs read."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from pathlib import Path

import msgspec

from pillarbox.errors import InvalidFileError


class Kind(StrEnum):
    """In the order of an event's way. ``docs/repair.md`` says what each means."""

    NO_EVENT = "no_event"
    NO_BUSINESS_ROW = "no_business_row"
    ORPHAN = "orphan"
    DEAD = "dead"
    LOST = "lost"
    GHOST = "ghost"
    DUPLICATE = "duplicate"
    SET_ASIDE = "set_aside"
    BEHIND = "behind"
    NOT_APPLIED = "not_applied"
    APPLIED_TWICE = "applied_twice"
    IN_DOUBT = "in_doubt"


@dataclass(frozen=True, slots=True)
class Discrepancy:
    """``where`` names topic or consumer. ``destination_no`` and ``sent_at`` say which delivery and which receipt were judged."""

    kind: Kind
    event_id: str
    where: str = ""
    evidence: str = ""
    destination_no: int | None = None
    sent_at: datetime | None = None

    def line(self) -> bytes:
        """As it stands in the file."""
        return msgspec.json.encode(self) + b"\n"


def read_file(path: Path) -> Iterator[Discrepancy]:
    """Line by line. InvalidFileError (PB-078) names the first line that is none of ours."""
    decoder, number = msgspec.json.Decoder(Discrepancy), 0
    try:
        with path.open("rb") as lines:
            for line in lines:
                number += 1
                if line.strip():
                    yield decoder.decode(line)
    except OSError as error:
        raise InvalidFileError(f"{path} cannot be read: {error.strerror}.") from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidFileError(f"Line {number} of {path} is not one that `reconcile` writes: {error}.") from error


def checked_file(path: Path) -> Iterator[Discrepancy]:
    """The same after a first reading to its end, so that nothing is done by a file that is damaged further down."""
    if path.exists() and not path.is_file():
        raise InvalidFileError(f"{path} is not a regular file, and it has to be read twice.")
    deque(read_file(path), maxlen=0)
    return read_file(path)
