"""The log decoders, tested on the output of real servers: events round-trip, and corrupt lengths are rejected."""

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
from pillarbox.outbox.sql.insert import ConnectionExecutor, Row, build_row, insert_log_only
from tests.integration.cdc.harness import CdcHarness
from tests.servers import DATABASES

texts = st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=255) | st.just("😀" * 255)
optional_texts = st.none() | texts
timestamps = st.datetimes(min_value=datetime(1000, 1, 1), timezones=st.just(UTC))  # noqa: DTZ001
payloads = st.binary() | st.sampled_from([255, 256, 65_535, 65_536]).map(lambda size: b"\n" * size)
fields = st.tuples(
    texts,
    st.integers(1, 2**31 - 1),
    optional_texts,
    optional_texts,
    optional_texts,
    timestamps,
    optional_texts,
    texts,
    payloads,
    texts,
    optional_texts,
)
# Values that PostgreSQL's fast path handles with one regular expression, and values just beyond its limits.
short_texts = st.sampled_from(["", "n", "b", "nb", "\1", "\n", "\x7f", "order", "n" * 127] * 3 + ["b" * 128, "é"])
short_or_none = st.none() | short_texts
typical_fields = st.tuples(
    *(short_texts, st.integers(1, 130), short_or_none, short_or_none, short_or_none, timestamps, short_or_none),
    *(short_texts, payloads, short_texts, short_or_none),
)
extra_destinations = st.lists(st.builds(Destination, texts, optional_texts), max_size=2)
events = st.lists(
    st.tuples(fields, extra_destinations) | st.tuples(typical_fields, st.just([])), min_size=1, max_size=8
)
fuzz_settings = settings(deadline=None, database=None, derandomize=True, suppress_health_check=list(HealthCheck))


class LogRecorder:
    """Writes rows, reads them back from the transaction log, and records the raw log messages.

    Attributes:
        last: The raw message that contained the most recent event.
        kinds: The most recent message of each kind, with a copy of the decoder from before that message.
    """

    def __init__(self, harness: CdcHarness) -> None:
        self._world = harness
        with harness.engine.connect() as connection:
            stored = state.read_log_state(connection)
            self.stream: Any = get_log_source(harness.engine).open(connection, stored.slot, stored.log_position)
        self.decode = self.stream._decoder.decode
        self.stream._decoder.decode = self._decode_and_record
        self.last = b""
        self.kinds: dict[int, tuple[Any, bytes]] = {}
        self._kind_offset = 0 if harness.url.startswith("postgresql") else 4

    def _decode_and_record(self, data: bytes, **options: bool) -> Any:
        """The MySQL decoder calls itself with an option when it has read the last part of a large message."""
        self.kinds[data[self._kind_offset]] = (copy.copy(self.stream._decoder), data)
        if decoded := self.decode(data, **options):
            self.last, self._decoder_after_last = data, copy.copy(self.stream._decoder)
        return decoded

    def decode_again(self, data: bytes) -> Any:
        return type(self._decoder_after_last).decode(copy.copy(self._decoder_after_last), data)

    def write_and_read(self, rows: list[Row]) -> list[LoggedEvent]:
        with self._world.engine.begin() as connection:
            insert_log_only(ConnectionExecutor(connection), connection.dialect.name, rows)
        decoded: list[LoggedEvent] = []
        while len(decoded) < len(rows):
            decoded += self.stream.read(0.1).events
        return decoded


@pytest.mark.parametrize("database_name", DATABASES, indirect=True)
@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_every_event_round_trips_and_a_wrong_length_raises_an_error(harness: CdcHarness, database_name: str) -> None:
    recorder, is_postgres = LogRecorder(harness), database_name == "postgres"

    @settings(fuzz_settings, max_examples=25)
    @given(events)
    def round_trip(generated: Any) -> None:
        rows = [
            build_row(Message(str(uuid.uuid4()), *values), extra_destinations)
            for values, extra_destinations in generated
        ]
        decoded = [(row.message, row.more_destinations, row.key_hash) for row in recorder.write_and_read(rows)]
        assert decoded == [(row.message, row.more_destinations, row.key_hash) for row in rows]

    def with_valid_framing(data: bytes) -> bytes:
        """Add a matching size and checksum, as a malicious server would."""
        if is_postgres:
            return data
        data = data[:9] + struct.pack("<I", len(data) + 4) + data[13:]
        return data + struct.pack("<I", zlib.crc32(data))

    with closing(recorder.stream):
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
        recorder.write_and_read([build_row(message)])
    intact = recorder.last if is_postgres else recorder.last[:-4]
    assert recorder.decode_again(with_valid_framing(intact))
    lengths = [intact.index(value, 40) - distance for value in (b"TYPE", b"KEY", b"BODY") for distance in (1, 2)]
    corrupted = [
        intact[:offset] + bytes([n]) + intact[offset + 1 :]
        for offset in lengths
        for n in range(256)
        if n != intact[offset]
    ]
    for data in [*corrupted, *(intact[:end] for end in range(40, len(intact))), intact + b"\0"]:
        with pytest.raises(LogPositionLostError):
            recorder.decode_again(with_valid_framing(data))

    @settings(fuzz_settings, max_examples=400)
    @given(st.sampled_from(sorted(recorder.kinds)), st.integers(0, 400), st.binary(max_size=8), st.integers(0, 8))
    def raises_no_unexpected_error(kind: int, offset: int, inserted: bytes, removed: int) -> None:
        """Also decode an intact row afterwards, because the damaged message may have described the table layout."""
        before, data = recorder.kinds[kind]
        decoder, data = copy.copy(before), data if is_postgres else data[:-4]
        offset %= len(data)
        with suppress(LogPositionLostError):
            for chunk in (data[:offset] + inserted + data[offset + removed :], intact):
                type(decoder).decode(decoder, with_valid_framing(chunk))

    assert len(recorder.kinds) >= (4 if is_postgres else 5)
    raises_no_unexpected_error()


@pytest.mark.parametrize("database_name", ["mysql"], indirect=True)
def test_a_row_does_not_get_the_values_of_a_similar_earlier_row(harness: CdcHarness) -> None:
    """Each variant differs from the usual row in a single column."""
    when = datetime(2026, 1, 1, tzinfo=UTC)
    usual = Message("", "aa", 1, "bb", "cc", "cc", when, '{"d":"d"}', "ee", b"ff", "gg", "hh")
    names = ("event_type", "aggregate_type", "aggregate_id", "key", "content_type", "destination", "routing_key")
    variants = [usual._replace(**{name: text}) for name in names for text in ("xy", "é", "", "xyz", "x" * 255)]
    variants += [usual._replace(headers=f'{{"d":"{text}"}}') for text in ("x", "x" * 257, "x" * 65_537)]
    variants += [usual._replace(payload=bytes(2_000_000))]  # It arrives in several parts.
    variants += [usual._replace(schema_version=2), usual._replace(occurred_at=when.replace(second=1, microsecond=2))]
    sent = [item._replace(event_id=str(uuid.uuid4())) for variant in variants * 2 for item in (usual, variant)]
    recorder = LogRecorder(harness)
    with closing(recorder.stream):
        assert [event.message for event in recorder.write_and_read([build_row(item) for item in sent])] == sent


@fuzz_settings
@given(st.lists(st.binary(min_size=1, max_size=300)), st.integers(1, 50))
def test_packets_are_reassembled_wherever_the_stream_is_split(sent: list[bytes], size: int) -> None:
    data, packets = b"".join(struct.pack("<I", len(packet)) + packet for packet in sent), PacketSplitter()

    assert [
        packet for offset in range(0, len(data), size) for packet in packets.feed(data[offset : offset + size])
    ] == sent
