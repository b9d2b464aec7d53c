"""Event IDs are version 7 UUIDs that keep increasing across clock changes and are unique across threads and forks."""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from pillarbox.events import ids
from pillarbox.events.ids import EventIdGenerator


def test_ids_are_version_7_of_the_rfc_variant_and_carry_the_time() -> None:
    before = time.time_ns() // 1_000_000
    event_id = EventIdGenerator().new()
    after = time.time_ns() // 1_000_000
    assert (event_id.version, event_id.variant) == (7, "specified in RFC 4122")
    assert before <= event_id.int >> 80 <= after


def test_ids_increase_within_a_millisecond() -> None:
    source = EventIdGenerator()
    generated = [source.new() for _ in range(20_000)]
    assert generated == sorted(generated)
    assert len(set(generated)) == len(generated)


def test_ids_increase_when_the_clock_goes_back_and_when_the_counter_overflows(monkeypatch: pytest.MonkeyPatch) -> None:
    source = EventIdGenerator()
    first = source.new()
    monkeypatch.setattr(ids.time, "time_ns", lambda: 1_000_000)
    second = source.new()
    source._counter = (1 << 74) - 1  # noqa: SLF001 - a real overflow takes at least 2**65 calls
    third = source.new()
    assert first < second < third
    assert third.int >> 80 == (second.int >> 80) + 1


def test_threads_never_get_the_same_id() -> None:
    source = EventIdGenerator()
    with ThreadPoolExecutor(4) as pool:
        generated = [
            event_id for part in pool.map(lambda _: [source.new() for _ in range(2_000)], range(4)) for event_id in part
        ]
    assert len(set(generated)) == 8_000


def test_a_forked_child_does_not_continue_its_parents_counter() -> None:
    source = EventIdGenerator()
    source.new()
    reader, writer = os.pipe()
    if os.fork() == 0:
        os.write(writer, source.new().bytes)
        os._exit(0)
    os.wait()
    child = os.read(reader, 16)
    assert child != source.new().bytes
    assert child[7:] != source.new().bytes[7:]
    os.close(reader)
    os.close(writer)
