"""Rows of outbox_event as the binary log has them. Pure; what does not add up raises one of BROKEN."""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import lru_cache, partial
from typing import Any, Final

from pillarbox.cdc.short_text import Names, short_text
from pillarbox.cdc.source import COLUMNS, Logged
from pillarbox.errors import LogPositionLostError
from pillarbox.events.message import Message

BROKEN: Final = (IndexError, KeyError, ValueError, TypeError, AttributeError, struct.error)

_VARCHAR, _BIT, _DECIMAL, _STRING = 15, 16, 246, 254
_FIXED: Final = {1: 1, 2: 2, 3: 4, 4: 4, 5: 8, 8: 8, 9: 3, 10: 3, 13: 1}  # integers, floats, DATE, YEAR
_TIMES: Final = {17: 4, 18: 5, 19: 3}  # TIMESTAMP, DATETIME and TIME, without their fractions
_BLOBS: Final = (245, 252, 255)  # JSON, BLOB and TEXT, GEOMETRY
_META: Final = dict.fromkeys((4, 5, *_TIMES, *_BLOBS), 1) | dict.fromkeys((_VARCHAR, _BIT, _DECIMAL, _STRING), 2)
_TYPES: Final = bytes([8, 15, 15, 3, 15, 15, 15, 15, 15, 252, 252, 15, 252, 18, 8])  # of COLUMNS
_OTHER: Final = len(COLUMNS)  # where the values of all other columns go
_VERSION, _MORE, _PAYLOAD, _AT, _LANE = map(COLUMNS.index, ("schema_version", "more_destinations", *COLUMNS[-3:]))
_A_SECOND: Final = (1_000_000).to_bytes(3)
_USUAL_BYTES: Final = 1 << 16  # servers cut their rows events at 8 KiB, unless one row is larger

_int4, _int8 = struct.Struct("<i").unpack, struct.Struct("<q").unpack
_length, _row_id = struct.Struct("<I").unpack_from, struct.Struct("<q").unpack_from
_new: Any = tuple.__new__  # quicker than the constructors of named tuples

Step = tuple[int, int]
"""A column: its place in COLUMNS, and its width in bytes; below 0, that of the length which comes first."""

ReadRows = Callable[[bytes, str, int, list[Logged]], int]
"""Gets rows, their beginning as Latin-1, and where one's values begin. Adds its event to the list, and maybe more that
have the same NULLs; gives where the last one ends."""


class Layout:
    """The columns as a table map gives them, from their number on. The log has no names: ``places`` says where ours
    are, and the types must agree, or it is LogPositionLostError (PB-102)."""

    def __init__(self, data: bytes, places: Sequence[int]) -> None:
        count, at = _packed(data, 0)
        types, (_, at) = data[at : at + count], _packed(data, at + count)
        if max(places) >= count or bytes(types[place] for place in places) != _TYPES:
            raise LogPositionLostError(
                f"outbox_event has another layout in the log: its column types are {list(types)}."
            )
        self._steps: list[Step] = []
        for column, kind in enumerate(types):
            meta, at = data[at : at + _META.get(kind, 0)], at + _META.get(kind, 0)
            self._steps.append((places.index(column) if column in places else _OTHER, _width(kind, meta)))
        self._head: bytes | tuple[()] = ()  # of the last rows event: the number of columns, and which are present
        self._present: list[Step] = []
        self._plans: dict[bytes, ReadRows] = {}  # by the bits that say which of those are NULL

    def rows(self, data: bytes) -> list[Logged]:
        """The events of one rows event, from its number of columns on."""
        if not data.startswith(self._head):
            self._read_head(data)
        found: list[Logged] = []
        text, at, width = data[:_USUAL_BYTES].decode("latin-1"), len(self._head), (len(self._present) + 7) // 8
        while at < len(data):
            nulls = data[at : at + width]
            at = (self._plans.get(nulls) or self._plan(nulls))(data, text, at + width, found)
        if at != len(data):
            raise ValueError("length")
        return found

    def _read_head(self, data: bytes) -> None:
        """All columns are present, unless binlog_row_image is MINIMAL."""
        count, start = _packed(data, 0)
        head = data[: start + (count + 7) // 8]
        present = [step for column, step in enumerate(self._steps) if _bit(head[start:], column)]
        if count != len(self._steps) or not present:
            raise ValueError("columns")
        self._head, self._present, self._plans = head, present, {}

    def _plan(self, nulls: bytes) -> ReadRows:
        plan = tuple(step for place, step in enumerate(self._present) if not _bit(nulls, place))
        read = self._plans[nulls] = _usual_rows(plan, nulls) or partial(_any_row, plan)
        return read


@lru_cache(maxsize=64)
def _usual_rows(plan: tuple[Step, ...], nulls: bytes) -> ReadRows | None:
    """For events that are written alone, for one destination, in the table as we made it. See :mod:`..short_text`."""
    head, tail = dict(plan[:-4]), plan[-4:]
    if tail != ((_PAYLOAD, -4), (_AT, 8), (_OTHER, 8), (_LANE, 8)) or [*plan[:-4]] != sorted(head.items()):
        return None
    if head.keys() & {_MORE, _OTHER} or not head.keys() >= {0, _VERSION}:
        return None
    places = [place for place in range(1, _PAYLOAD) if place != _MORE]
    widths = [-head.get(place, 0) for place in places]
    columns = [short_text(width) if width > 0 else "(.)\0\0\0" if width else "(){0}" for width in widths]
    match, tail_at = re.compile("".join(columns), re.DOTALL).match, struct.Struct("<5s3s8xq").unpack_from
    in_id, _, _, _, in_of, in_key, _, in_routing, in_headers, _ = (slice(width, None) for width in widths)
    _, names, _, kinds, _, _, destinations, _, _, contents = map(Names, widths)
    to_next = 24 + len(nulls)

    def read(data: bytes, text: str, at: int, events: list[Logged]) -> int:
        while (found := match(text, at + 8)) and found[0].isascii():
            start = found.end() + 4
            end = start + _length(data, start - 4)[0]
            second, fraction, key_hash = tail_at(data, end)
            event_id, name, version, kind, of, key, to, routing, headers, content = found.groups()
            aggregate_id = of and of[in_of]
            message = (
                event_id[in_id],
                names[name],
                ord(version),
                kinds[kind],
                aggregate_id,
                aggregate_id if key == of else key and key[in_key],
                _moment(second, fraction),
                headers and headers[in_headers],
                contents[content],
                data[start:end],
                destinations[to],
                routing and routing[in_routing],
            )
            events.append(_new(Logged, (_row_id(data, at)[0], key_hash, _new(Message, message), None, 0)))
            at = end + to_next
            if data[end + 24 : at] != nulls:
                return at - len(nulls)
        return _any_row(plan, data, text, at, events)

    return read


def _any_row(plan: Sequence[Step], data: bytes, _text: str, at: int, events: list[Logged]) -> int:
    values: list[Any] = [None] * (_OTHER + 1)
    for place, width in plan:
        if width == -2:  # most of ours
            start = at + 2
            at = start + data[at] + (data[at + 1] << 8)
        elif width >= 0:
            start, at = at, at + width
        else:
            start = at - width
            at = start + int.from_bytes(data[at:start], "little")
        values[place] = data[start:at]
    events.append(_event(values))
    return at


def _event(values: list[Any]) -> Logged:
    row, event_id, name, version, kind, of, key, to, routing, more, headers, content, payload, at, key_hash, _ = values
    message = (
        event_id.decode(),
        name.decode(),
        _int4(version)[0],
        None if kind is None else kind.decode(),
        None if of is None else of.decode(),
        None if key is None else key.decode(),
        _moment(at[:5], at[5:]),
        None if headers is None else headers.decode(),
        content.decode(),
        bytes(payload),
        to.decode(),
        None if routing is None else routing.decode(),
    )
    key_hash, more = None if key_hash is None else _int8(key_hash)[0], None if more is None else more.decode()
    found: Logged = _new(Logged, (_int8(row)[0], key_hash, _new(Message, message), more, 0))
    return found


def _moment(second: bytes, fraction: bytes) -> datetime:
    """DATETIME(6). Its fraction is written as in a pickled datetime, which is read in a third of the time."""
    if len(fraction) != 3 or fraction >= _A_SECOND:
        raise ValueError("fraction")
    return datetime(_pickled(second) + fraction, UTC)  # type: ignore[call-arg, arg-type]  # noqa: DTZ001


@lru_cache(maxsize=64)
def _pickled(second: bytes) -> bytes:
    """From a sign bit, 17 bits of year * 13 + month, then 5, 5, 6 and 6 bits. ValueError unless that is a moment."""
    bits = int.from_bytes(second)
    fields = *divmod((bits >> 22) - (1 << 17), 13), bits >> 17 & 31, bits >> 12 & 31, bits >> 6 & 63, bits & 63
    return struct.pack(">H5B", *datetime(*fields, tzinfo=UTC).timetuple()[:6])


def _width(kind: int, meta: bytes) -> int:
    """See Step. For any column that somebody may add."""
    if kind in _FIXED:
        return _FIXED[kind]
    if kind in _TIMES:
        return _TIMES[kind] + (meta[0] + 1) // 2
    if kind in _BLOBS:
        return -meta[0]
    if kind == _VARCHAR:
        return -2 if meta[1] else -1
    if kind == _STRING:  # ENUM and SET, or CHAR, whose first byte hides the high bits of its length
        return meta[1] if meta[0] in (247, 248) else -1 if meta[0] == _STRING else -2
    if kind == _DECIMAL:
        return sum(digits // 9 * 4 + (digits % 9 + 1) // 2 for digits in (meta[0] - meta[1], meta[1]))
    if kind == _BIT:
        return meta[1] + (meta[0] > 0)
    raise LogPositionLostError(
        f"outbox_event has a column of type {kind}, which cannot be read from the log: drop it first."
    )


def _packed(data: bytes, at: int) -> tuple[int, int]:
    """A number below 65,536 in MySQL's packed form, and where it ends."""
    return (data[at], at + 1) if data[at] < 251 else (int.from_bytes(data[at + 1 : at + 3], "little"), at + 3)


def _bit(bits: bytes, place: int) -> int:
    return bits[place >> 3] >> (place & 7) & 1
