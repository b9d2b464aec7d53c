"""Parse the durations and timestamps that users write in settings, options and forms."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Final

_SECONDS_PER_UNIT: Final = {"ms": 0.001, "s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 604_800}
_DURATION: Final = re.compile(rf"\s*(\d+(?:\.\d+)?)\s*({'|'.join(_SECONDS_PER_UNIT)})\s*")

# A timestamp in these years stays in the range of Python and of every database, in any time zone.
_YEARS: Final = range(1971, 9001)


def parse_duration(text: str) -> float | None:
    """Return the seconds of a number with a unit (ms, s, m, h, d or w), or None for any other text.

    >>> [parse_duration(text) for text in ("500ms", "1.5 m", "7d", "7", "-1s")]
    [0.5, 90.0, 604800.0, None, None]
    """
    match = _DURATION.fullmatch(text)
    if match is None:
        return None

    number, unit = match.groups()
    return float(number) * _SECONDS_PER_UNIT[unit]


def parse_timestamp(text: str) -> datetime:
    """Parse an ISO 8601 timestamp, and return it in UTC. A timestamp without a time zone is in UTC.

    >>> parse_timestamp("2026-03-01T14:00+01:00").isoformat()
    '2026-03-01T13:00:00+00:00'

    Raises:
        ValueError: The text is not a timestamp.
        OverflowError: Its year is before 1971 or after 9000.
    """
    timestamp = datetime.fromisoformat(text)
    if timestamp.year not in _YEARS:
        raise OverflowError(f"the year {timestamp.year} is out of range")

    return timestamp.astimezone(UTC) if timestamp.tzinfo else timestamp.replace(tzinfo=UTC)
