"""The decoders against what real servers write: any event comes out as it went in, and no wrong length gives one."""

import copy
import struct
import uuid
import zlib
from contextlib import closing, suppress
from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from pillarbox.cdc import state
from pillarbox.cdc.interface import LoggedEvent
from pillarbox.cdc.mysql.stream import PacketSplitter
from pillarbox.cdc.sources import get_log_source
from pillarbox.errors import LogPositionLostError
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox.outbox.sql.insert import Row, build_row, insert
from tests.integration.cdc.world import World
from tests.servers import DATABASES

texts = st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=255) | st.just("😀" * 255)
maybe = st.none() | texts
moments = st.datetimes(min_value=datetime(1000, 1, 1), timezones=st.just(UTC))  # noqa: DTZ001
payloads = st.binary() | st.sampled_from([255, 256, 65_535, 65_536]).map(lambda size: b"\n" * size)
fields = st.tuples(texts, st.integers(1, 2**31 - 1), maybe, maybe, maybe, moments, maybe, texts, payloads, texts, maybe)
# What one match decodes, and its edges.
short = st.sampled_from(["", "n", "b", "nb", "\1", "\n", "\x7f", "order", "n" * 127] * 3 + ["b" * 128, "é"])
short_or_none = st.none() | short
usual = st.tuples(
    *(short, st.integers(1, 130), short_or_none, short_or_none, short_or_none, moments, short_or_none),
    *(short, payloads, short, short_or_none),
)
more = st.lists(st.builds(Destination, texts, maybe), max_size=2)
events = st.lists(st.tuples(fields, more) | st.tuples(usual, st.just([])), min_size=1, max_size=8)
fuzzed = settings(deadline=None, database=None, derandomize=True, suppress_health_check=list(HealthCheck))


class Tap:
    """Writes rows and reads them from the log; ``last`` are the bytes that had the last event.

    ``kinds`` has the last message of each kind, with the decoder as it was before.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        with world.engine.connect() as connection:
            stored = state.read_log_state(connection)
            self.stream: Any = get_log_source(world.engine).open(connection, stored.slot, stored.log_position)
        self.decode = self.stream._decoder.decode
        self.stream._decoder.decode = self._noting
        self.last = b""
        self.kinds: dict[int, tuple[Any, bytes]] = {}
        self._kind_at = 0 if world.url.startswith("postgresql") else 4

    def _noting(self, data: bytes) -> Any:
        self.kinds[data[self._kind_at]] = (copy.copy(self.stream._decoder), data)
        if found := self.decode(data):
            self.last, self._then = data, copy.copy(self.stream._decoder)
        return found

    def again(self, data: bytes) -> Any:
        return type(self._then).decode(copy.copy(self._then), data)

    def through(self, rows: list[Row]) -> list[LoggedEvent]:
        with self._world.engine.begin() as connection:
            insert(connection, rows, "log")
        found: list[LoggedEvent] = []
        while len(found) < len(rows):
            found += self.stream.read(0.1).events
        return found


@pytest.mark.parametrize("database_name", DATABASES, indirect=True)
def test_any_event_comes_out_as_it_went_in_and_a_wrong_length_is_an_error(world: World, database_name: str) -> None:
    tap, is_postgres = Tap(world), database_name == "postgres"

    @settings(fuzzed, max_examples=25)
    @given(events)
    def round_trip(drawn: Any) -> None:
        rows = [build_row(Message(str(uuid.uuid4()), *values), more) for values, more in drawn]
        found = [(one.message, one.more_destinations, one.key_hash) for one in tap.through(rows)]
        assert found == [(one.message, one.more_destinations, one.key_hash) for one in rows]

    def sealed(data: bytes) -> bytes:
        """With the size and checksum that a hostile server would give it."""
        if is_postgres:
            return data
        data = data[:9] + struct.pack("<I", len(data) + 4) + data[13:]
        return data + struct.pack("<I", zlib.crc32(data))

    with closing(tap.stream):
        round_trip()
        message = Message(
            str(uuid.UUID(int=1)),
            "TYPE",
            1,
            None,
            None,
            "KEY",
            datetime(2026, 1, 1, tzinfo=UTC),
            None,
            "CT",
            b"BODY",
            "TO",
            None,
        )
        tap.through([build_row(message)])
    whole = tap.last if is_postgres else tap.last[:-4]
    assert tap.again(sealed(whole))
    lengths = [whole.index(value, 40) - back for value in (b"TYPE", b"KEY", b"BODY") for back in (1, 2)]
    hostile = [whole[:at] + bytes([n]) + whole[at + 1 :] for at in lengths for n in range(256) if n != whole[at]]
    for data in [*hostile, *(whole[:end] for end in range(40, len(whole))), whole + b"\0"]:
        with pytest.raises(LogPositionLostError):
            tap.again(sealed(data))

    @settings(fuzzed, max_examples=400)
    @given(st.sampled_from(sorted(tap.kinds)), st.integers(0, 400), st.binary(max_size=8), st.integers(0, 8))
    def no_other_error(kind: int, at: int, put: bytes, cut: int) -> None:
        """Nor from the row behind it: a layout may be what was damaged."""
        before, data = tap.kinds[kind]
        decoder, data = copy.copy(before), data if is_postgres else data[:-4]
        at %= len(data)
        with suppress(LogPositionLostError):
            for one in (data[:at] + put + data[at + cut :], whole):
                type(decoder).decode(decoder, sealed(one))

    assert len(tap.kinds) >= (4 if is_postgres else 5)
    no_other_error()


@fuzzed
@given(st.lists(st.binary(min_size=1, max_size=300)), st.integers(1, 50))
def test_packets_are_the_same_wherever_the_socket_cuts_them(sent: list[bytes], size: int) -> None:
    data, packets = b"".join(struct.pack("<I", len(one)) + one for one in sent), PacketSplitter()

    assert [one for at in range(0, len(data), size) for one in packets.feed(data[at : at + size])] == sent
