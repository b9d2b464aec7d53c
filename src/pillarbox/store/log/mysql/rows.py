"""Rows of outbox_event as the binary log has them. Pure; what does not add up raises one of BROKEN."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any, Final

from ....errors import LogLost
from ....event.message import Message
from ..source import COLUMNS, Logged

BROKEN: Final = (IndexError, KeyError, ValueError, TypeError, AttributeError, struct.error)

_VARCHAR, _BIT, _DECIMAL, _STRING = 15, 16, 246, 254
_FIXED: Final = {1: 1, 2: 2, 3: 4, 4: 4, 5: 8, 8: 8, 9: 3, 10: 3, 13: 1}  # integers, floats, DATE, YEAR
_TIMES: Final = {17: 4, 18: 5, 19: 3}  # TIMESTAMP, DATETIME and TIME, without their fractions
_BLOBS: Final = (245, 252, 255)  # JSON, BLOB and TEXT, GEOMETRY
_META: Final = dict.fromkeys((4, 5, *_TIMES, *_BLOBS), 1) | dict.fromkeys((_VARCHAR, _BIT, _DECIMAL, _STRING), 2)
_TYPES: Final = bytes([8, 15, 15, 3, 15, 15, 15, 15, 15, 252, 252, 15, 252, 18, 8])  # of COLUMNS
_OTHER: Final = len(COLUMNS)  # where the values of all other columns go

_int4, _int8 = struct.Struct("<i").unpack, struct.Struct("<q").unpack
_new: Any = tuple.__new__  # quicker than the constructors of named tuples

Step = tuple[int, int]
"""A column: its place in COLUMNS, and its width in bytes; below 0, that of the length which comes first."""


class Layout:
    """The columns as a table map gives them, from their number on. The log has no names: ``places`` says where ours
    are, and the types must agree, or it is LogLost (PB-102)."""

    def __init__(self, data: bytes, places: Sequence[int]) -> None:
        count, at = _packed(data, 0)
        types, (_, at) = data[at : at + count], _packed(data, at + count)
        if max(places) >= count or bytes(types[place] for place in places) != _TYPES:
            raise LogLost(f"outbox_event has another layout in the log: its column types are {list(types)}.")
        self._steps: list[Step] = []
        for column, kind in enumerate(types):
            meta, at = data[at : at + _META.get(kind, 0)], at + _META.get(kind, 0)
            self._steps.append((places.index(column) if column in places else _OTHER, _width(kind, meta)))
        self._plans: dict[bytes, list[Step]] = {}

    def rows(self, data: bytes) -> list[Logged]:
        """The events of one rows event, from its number of columns on."""
        count, start = _packed(data, 0)
        at = start + (count + 7) // 8
        present = data[start:at]  # all of them, unless binlog_row_image is MINIMAL
        width = ((int.from_bytes(present, "little") & ~(-1 << count)).bit_count() + 7) // 8
        if count != len(self._steps) or not width:
            raise ValueError("columns")
        found = []
        while at < len(data):
            nulls = data[at : at + width]
            values, at = _values(data, at + width, self._plans.get(present + nulls) or self._plan(present, nulls))
            found.append(_event(values))
        if at != len(data):
            raise ValueError("length")
        return found

    def _plan(self, present: bytes, nulls: bytes) -> list[Step]:
        there = [step for column, step in enumerate(self._steps) if _bit(present, column)]
        plan = self._plans[present + nulls] = [step for place, step in enumerate(there) if not _bit(nulls, place)]
        return plan


def _values(data: bytes, at: int, plan: list[Step]) -> tuple[list[Any], int]:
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
    return values, at


def _event(values: list[Any]) -> Logged:
    row, event_id, name, version, kind, of, key, to, routing, more, headers, content, payload, at, lane, _ = values
    message = (
        event_id.decode(),
        name.decode(),
        _int4(version)[0],
        None if kind is None else kind.decode(),
        None if of is None else of.decode(),
        None if key is None else key.decode(),
        _moment(at),
        None if headers is None else headers.decode(),
        content.decode(),
        bytes(payload),
        to.decode(),
        None if routing is None else routing.decode(),
    )
    lane, more = None if lane is None else _int8(lane)[0], None if more is None else more.decode()
    found: Logged = _new(Logged, (_int8(row)[0], lane, _new(Message, message), more, 0, True))
    return found


def _moment(data: bytes) -> datetime:
    """DATETIME(6): a sign bit, 17 bits of year * 13 + month, then 5, 5, 6, 6 and 24 bits."""
    bits = int.from_bytes(data)
    year, month = divmod((bits >> 46) - (1 << 17), 13)
    clock = bits >> 24 & 0x3FFFFF
    return datetime(year, month, clock >> 17, clock >> 12 & 31, clock >> 6 & 63, clock & 63, bits & 0xFFFFFF, UTC)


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
    raise LogLost(f"outbox_event has a column of type {kind}, which cannot be read from the log: drop it first.")


def _packed(data: bytes, at: int) -> tuple[int, int]:
    """A number below 65,536 in MySQL's packed form, and where it ends."""
    return (data[at], at + 1) if data[at] < 251 else (int.from_bytes(data[at + 1 : at + 3], "little"), at + 3)


def _bit(bits: bytes, place: int) -> int:
    return bits[place >> 3] >> (place & 7) & 1
