"""pgoutput's messages (protocol 1, binary) as events. Pure: bytes in, events or LogPositionLostError out."""

from __future__ import annotations

import re
import struct
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any, Final

from pillarbox.cdc.short_text import LONGEST, Names, short_text
from pillarbox.cdc.source import COLUMNS, Logged
from pillarbox.errors import LogPositionLostError
from pillarbox.events.message import Message

_INSERT, _BEGIN, _COMMIT, _RELATION, _TRUNCATE = b"IBCRT"
_NULL, _BINARY = b"nb"
_TEXT: Final = (25, 1043)
_TYPES: Final = {"id": (20,), "log_key_hash": (20,), "schema_version": (23,), "payload": (17,), "occurred_at": (1184,)}
_BROKEN: Final = (IndexError, ValueError, TypeError, AttributeError, OverflowError, struct.error, RecursionError)
_EPOCH: Final = datetime(2000, 1, 1, tzinfo=UTC)

_u16, _u32, _u64 = (struct.Struct(f">{kind}").unpack_from for kind in "HIQ")
_int4, _int8 = struct.Struct(">i").unpack, struct.Struct(">q").unpack
_row_id, _end = struct.Struct(">q").unpack_from, struct.Struct(">5sq5sq").unpack_from
_EIGHT: Final = b"b\0\0\0\x08"
_HEAD: Final = 21 + 12 * (5 + LONGEST)
_new: Any = tuple.__new__  # quicker than the constructors of named tuples


class Decoder:
    """For one stream. ``table`` is the oid of outbox_event.

    ``committed``: where the last whole transaction ends. ``xid``: the one that is being read, 0 between two.
    """

    def __init__(self, table: int) -> None:
        self.committed = 0
        self.xid = 0
        self._table = table
        self._count = 0
        self._usual: bytes | tuple[()] = ()  # how a row begins, while our columns are all that there is
        self._match = _usual_columns().match
        self._names = Names()
        self._places: list[int] | None = None  # where our columns are, unless they are all that there is

    def decode(self, data: bytes) -> Logged | None:
        """The event in one message, if it has one. LogPositionLostError (PB-102) for what cannot be read."""
        try:
            if data.startswith(self._usual):
                return self._usual_insert(data) or self._insert(data)
            kind = data[0]
            if kind == _INSERT:
                return self._insert(data) if _u32(data, 1)[0] == self._table else None
            if kind == _BEGIN:
                self.xid = _u32(data, 17)[0]
            elif kind == _COMMIT:
                self.committed, self.xid = _u64(data, 10)[0], 0
            elif kind == _RELATION and _u32(data, 1)[0] == self._table:
                self._relation(data)
            elif kind == _TRUNCATE and self._table in struct.unpack_from(f">{_u32(data, 1)[0]}I", data, 6):
                raise LogPositionLostError("outbox_event was truncated: its ids may have begun again.")
        except _BROKEN as error:
            raise LogPositionLostError(
                f"A message {data[:1]!r} in the log cannot be read ({type(error).__name__})."
            ) from error
        return None

    def _usual_insert(self, data: bytes) -> Logged | None:
        """None unless it is written alone, for one destination, with :mod:`..short_text` only."""
        head = self._match(data[:_HEAD].decode("latin-1"), 21)
        if head is None or not head[0].isascii():
            return None
        start = head.end() + 4
        end = start + _u32(data, start - 4)[0]
        if len(data) - end != 26:
            return None
        before_at, at, before_key_hash, key_hash = _end(data, end)
        if not before_at == before_key_hash == _EIGHT:
            return None
        event_id, name, version, kind, of, key, to, routing, headers, content = head.groups()
        names, aggregate_id = self._names, of and of[1:]
        message = (
            event_id[1:],
            names[name],
            ord(version),
            names[kind],
            aggregate_id,
            aggregate_id if key == of else key and key[1:],
            _EPOCH + timedelta(0, 0, at),
            headers and headers[1:],
            names[content],
            data[start:end],
            names[to],
            routing and routing[1:],
        )
        found: Logged = _new(Logged, (_row_id(data, 13)[0], key_hash, _new(Message, message), None, self.xid))
        return found

    def _insert(self, data: bytes) -> Logged:
        values = _values(data, self._count)
        if self._places is not None:
            values = [values[place] for place in self._places]
        row, event_id, name, version, kind, of, key, to, routing, more, headers, content, payload, at, key_hash = values
        message = (
            event_id.decode(),
            name.decode(),
            _int4(version)[0],
            None if kind is None else kind.decode(),
            None if of is None else of.decode(),
            None if key is None else key.decode(),
            _EPOCH + timedelta(0, 0, _int8(at)[0]),
            None if headers is None else headers.decode(),
            content.decode(),
            bytes(payload),
            to.decode(),
            None if routing is None else routing.decode(),
        )
        key_hash, more = None if key_hash is None else _int8(key_hash)[0], None if more is None else more.decode()
        found: Logged = _new(Logged, (_int8(row)[0], key_hash, _new(Message, message), more, self.xid))
        return found

    def _relation(self, data: bytes) -> None:
        """The table's layout: sent before its first row, and again after each change."""
        at = data.index(0, data.index(0, 5) + 1) + 2  # behind schema, name and replica identity
        (count,), at = _u16(data, at), at + 2
        types: dict[str, int] = {}
        for _ in range(count):
            end = data.index(0, at + 1)
            types[data[at + 1 : end].decode()] = _u32(data, end + 1)[0]
            at = end + 9
        if wrong := [name for name in COLUMNS if types.get(name) not in _TYPES.get(name, _TEXT)]:
            raise LogPositionLostError(
                f"outbox_event has another layout in the log: {', '.join(wrong)} missing or of another type."
            )
        self._count = count
        self._places = None if tuple(types) == COLUMNS else [[*types].index(name) for name in COLUMNS]
        self._usual = () if self._places else struct.pack(">cIcH5s", b"I", self._table, b"N", count, _EIGHT)


@cache
def _usual_columns() -> re.Pattern[str]:
    """From event_id up to the payload's length."""
    text = f"b\0\0\0{short_text()}"
    or_null = f"(?:n|{text})"
    return re.compile(f"{text * 2}b\0\0\0\4\0\0\0(.){or_null * 3}{text}{or_null}n{or_null}{text}b", re.DOTALL)


def _values(data: bytes, count: int) -> list[Any]:
    """Lengths only lead forward, so a wrong one cannot end where the message does."""
    values: list[bytes | None] = []
    at = 8
    for _ in range(count):
        kind = data[at]
        if kind == _BINARY:
            start = at + 5
            at = start + _u32(data, at + 1)[0]
            values.append(data[start:at])
        elif kind == _NULL:
            values.append(None)
            at += 1
        else:
            raise ValueError("kind")
    if at != len(data) or _u16(data, 6)[0] != count:
        raise ValueError("length")
    return values
