"""What the log has brought, between the socket and the broker: nothing is lost, and nothing unsent is recorded."""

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
from pillarbox.db.ranges import Range, merge_ranges
from pillarbox.db.schema import MAX_RANGE_LENGTH
from pillarbox.errors import LogPositionLostError
from pillarbox.events.message import Message
from pillarbox.relay.batch import AllSent, ids_of
from pillarbox.relay.store import Delivery, DeliveryKey, Sent

NOW = datetime(2026, 1, 1, tzinfo=UTC)
START = Checkpoint("0", 0)


def logged(row: int, event_id: str = "") -> LoggedEvent:
    message = Message(event_id or f"e{row}", "t", 1, None, None, "k", NOW, None, "c", b"12345", "to", None)
    return LoggedEvent(row, row % 5, message, None)


steps = st.tuples(st.sampled_from(["add", "send", "send", "hand over", "record"]), st.integers(0, 1), st.integers(1, 9))


@settings(deadline=None, database=None, derandomize=True)
@given(st.permutations(range(1, 31)), st.lists(steps, min_size=20, max_size=40))
def test_ranges_hold_exactly_what_was_confirmed_and_the_position_passes_nothing_else(
    log: list[int], drawn: Any
) -> None:
    buffer, at = EventBuffer(2, START), 0
    sent: set[int] = set()
    in_tables: set[int] = set()
    recorded: list[int] = []

    def record(early: list[int] | None) -> None:
        for first, last, event_id in buffer.pop_ranges(early):
            assert event_id == f"e{last}"
            recorded.extend(range(first, last + 1))
        assert set(log[: int(buffer.checkpoint.position)]) - in_tables <= set(recorded) <= sent

    for step, number, size in drawn:
        waiting = [row for row in log[:at] if row % 5 % 2 == number and row not in sent | in_tables][: min(size, 6)]
        read = buffer.read([number], size, 30).deliveries
        assert [one.key.id for one in read] == waiting
        if step == "add":
            buffer.add([*map(logged, log[at : at + size])], Checkpoint(str(at + size), 0))
            at += size
        elif step == "send":
            buffer.confirm(ids_of(read))
            sent.update(waiting)
        elif step == "hand over":
            buffer.remove(buffer.get(one.key for one in read))
            in_tables.update(waiting)
        else:
            record([size % 5] * number)
        assert buffer.unrecorded_ids() == set(log[:at]) - in_tables - set(recorded)
    record(None)

    assert sorted(recorded) == sorted(sent)
    assert len(buffer) or buffer.checkpoint.position == str(at)


def test_a_row_that_comes_twice_waits_once_and_another_event_under_its_id_is_not_taken_for_it() -> None:
    buffer = EventBuffer(2, START)
    buffer.add([logged(1)], Checkpoint("1", 1))
    buffer.add([logged(1), logged(2)], Checkpoint("2", 2))
    assert len(buffer) == 2

    with pytest.raises(LogPositionLostError, match="Row ID 2 was reused"):
        buffer.add([logged(2, "another")], Checkpoint("3", 2))


def test_joined_ranges_stay_as_short_as_their_readers_expect() -> None:
    ranges = merge_ranges(Range(row, row, "e") for row in range(1, MAX_RANGE_LENGTH + 2))

    assert [one[:2] for one in ranges] == [(1, MAX_RANGE_LENGTH), (MAX_RANGE_LENGTH + 1, MAX_RANGE_LENGTH + 1)]


def test_columns_are_rows_to_whoever_asks() -> None:
    buffer = EventBuffer(2, START)
    buffer.add([logged(1), logged(2)], START)
    read = buffer.read([0, 1], 9, 99).deliveries

    assert read == [Delivery(DeliveryKey(row % 2, row, 0), row, 0, 0, logged(row).message) for row in (2, 1)]
    assert AllSent(read, [Confirmed(3, 4), Confirmed(5, 6)]) == [Sent(read[0].key, 3, 4), Sent(read[1].key, 5, 6)]
    with pytest.raises(ValueError, match="1 outcomes for 2 messages"):
        AllSent(read, [Confirmed(3, 4)])


class Socket:
    """A stream of one event at a time, which two threads must not use at once."""

    def __init__(self) -> None:
        self.rows: queue.SimpleQueue[int | None] = queue.SimpleQueue()
        self._in_use = threading.Lock()
        self._at = 0

    def read(self, seconds: float) -> Chunk:
        assert self._in_use.acquire(blocking=False)
        try:
            if (row := self.rows.get(timeout=seconds)) is None:
                raise ConnectionError
            self._at = row
            return Chunk([logged(row)], str(row), row)
        except queue.Empty:
            return Chunk([], str(self._at), self._at)
        finally:
            self._in_use.release()

    def confirm(self, position: str = "") -> None:
        assert not self._in_use.locked()

    close = confirm


def test_whichever_thread_reads_the_events_keep_their_order_and_an_error_comes_behind_them() -> None:
    stream: Any = Socket()
    for row in [*range(1, 501), None]:
        stream.rows.put(row)
    taken = [0]

    with closing(Prefetcher(stream, "0", lambda: None)) as reading, pytest.raises(ConnectionError):  # noqa: PT012
        while True:
            piece = reading.take(0.1)
            taken += [one.id for one in piece.events]
            assert piece.offset == taken[-1]

    assert taken == [*range(501)]
