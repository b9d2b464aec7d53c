"""The buffer between the log stream and the broker loses no events and records only published ones."""

import queue
import threading
from contextlib import closing
from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pillarbox.brokers.publishing import Confirmed
from pillarbox.cdc.buffer import EventBuffer, Prefetcher
from pillarbox.cdc.interface import Checkpoint, Chunk, LoggedEvent
from pillarbox.db.queries.ranges import Range, merge_ranges
from pillarbox.db.schema import MAX_RANGE_LENGTH
from pillarbox.errors import LogPositionLostError
from pillarbox.events.message import Message
from pillarbox.relay.batch import AllSent, group_ids_by_partition
from pillarbox.relay.store import Delivery, DeliveryKey, Sent

NOW = datetime(2026, 1, 1, tzinfo=UTC)
START = Checkpoint("0", 0)


def logged(row: int, event_id: str = "") -> LoggedEvent:
    message = Message(event_id or f"e{row}", "t", 1, None, None, "k", NOW, None, "c", b"12345", "to", None)
    return LoggedEvent(row, row % 5, message, None)


steps = st.tuples(st.sampled_from(["add", "send", "send", "hand over", "record"]), st.integers(0, 1), st.integers(1, 9))


@settings(deadline=None, database=None, derandomize=True)
@given(st.permutations(range(1, 31)), st.lists(steps, min_size=20, max_size=40))
def test_ranges_contain_exactly_the_confirmed_events_and_the_checkpoint_skips_no_others(
    log: list[int], actions: Any
) -> None:
    buffer, position = EventBuffer(2, START), 0
    sent: set[int] = set()
    in_tables: set[int] = set()
    recorded: list[int] = []

    def record(early: list[int] | None) -> None:
        for first, last, event_id in buffer.pop_published_ranges(early):
            assert event_id == f"e{last}"
            recorded.extend(range(first, last + 1))
        assert set(log[: int(buffer.checkpoint.position)]) - in_tables <= set(recorded) <= sent

    for step, partition_no, size in actions:
        waiting = [row for row in log[:position] if row % 5 % 2 == partition_no and row not in sent | in_tables][
            : min(size, 6)
        ]
        deliveries = buffer.read([partition_no], size, 30).deliveries
        assert [delivery.key.id for delivery in deliveries] == waiting
        if step == "add":
            buffer.add([*map(logged, log[position : position + size])], Checkpoint(str(position + size), 0))
            position += size
        elif step == "send":
            buffer.confirm(group_ids_by_partition(deliveries))
            sent.update(waiting)
        elif step == "hand over":
            buffer.remove(buffer.get(delivery.key for delivery in deliveries))
            in_tables.update(waiting)
        else:
            record([size % 5] * partition_no)
        assert buffer.unrecorded_ids() == set(log[:position]) - in_tables - set(recorded)
    record(None)

    assert sorted(recorded) == sorted(sent)
    assert len(buffer) or buffer.checkpoint.position == str(position)


def test_repeated_row_is_buffered_once_and_a_reused_row_id_raises_an_error() -> None:
    buffer = EventBuffer(2, START)
    buffer.add([logged(1)], Checkpoint("1", 1))
    buffer.add([logged(1), logged(2)], Checkpoint("2", 2))
    assert len(buffer) == 2

    with pytest.raises(LogPositionLostError, match="Row ID 2 was reused"):
        buffer.add([logged(2, "another")], Checkpoint("3", 2))


def test_merged_ranges_do_not_exceed_the_maximum_length() -> None:
    ranges = merge_ranges(Range(row, row, "e") for row in range(1, MAX_RANGE_LENGTH + 2))

    assert [id_range[:2] for id_range in ranges] == [
        (1, MAX_RANGE_LENGTH),
        (MAX_RANGE_LENGTH + 1, MAX_RANGE_LENGTH + 1),
    ]


def test_columnar_batches_compare_equal_to_lists_of_rows() -> None:
    buffer = EventBuffer(2, START)
    buffer.add([logged(1), logged(2)], START)
    deliveries = buffer.read([0, 1], 9, 99).deliveries

    assert deliveries == [Delivery(DeliveryKey(row % 2, row, 0), row, 0, 0, logged(row).message) for row in (2, 1)]
    assert AllSent(deliveries, [Confirmed(3, 4), Confirmed(5, 6)]) == [
        Sent(deliveries[0].key, 3, 4),
        Sent(deliveries[1].key, 5, 6),
    ]
    with pytest.raises(ValueError, match="1 outcomes for 2 messages"):
        AllSent(deliveries, [Confirmed(3, 4)])


class FakeStream:
    """A log stream that returns one event per read, and fails if two threads use it at the same time."""

    def __init__(self) -> None:
        self.rows: queue.SimpleQueue[int | None] = queue.SimpleQueue()
        self._in_use = threading.Lock()
        self._position = 0

    def read(self, seconds: float) -> Chunk:
        assert self._in_use.acquire(blocking=False)
        try:
            if (row := self.rows.get(timeout=seconds)) is None:
                raise ConnectionError
            self._position = row
            return Chunk([logged(row)], str(row), row)
        except queue.Empty:
            return Chunk([], str(self._position), self._position)
        finally:
            self._in_use.release()

    def confirm(self, position: str = "") -> None:
        assert not self._in_use.locked()

    close = confirm


def test_prefetcher_keeps_events_in_order_and_raises_an_error_only_after_them() -> None:
    stream: Any = FakeStream()
    for row in [*range(1, 501), None]:
        stream.rows.put(row)
    row_ids = [0]

    with closing(Prefetcher(stream, "0", lambda: None)) as prefetcher, pytest.raises(ConnectionError):  # noqa: PT012
        while True:
            chunk = prefetcher.take(0.1)
            row_ids += [event.id for event in chunk.events]
            assert chunk.offset == row_ids[-1]

    assert row_ids == [*range(501)]
