"""Conformance tests for listing and replaying dead letters.

A replayed message is delivered at least once, and only to the consumer that dead-lettered it.

A *member* is one `Source` (a connection that receives messages) in a consumer group. A `ReplayResult` contains the
number of matching dead letters, the number that were replayed, and the requested IDs that were not found.
"""

from __future__ import annotations

from contextlib import nullcontext
from datetime import UTC, datetime

import pytest

from pillarbox.brokers import dead_letters, retries
from pillarbox.brokers.consuming import Source
from pillarbox.brokers.dead_letters import (
    DeadLetterFilter,
    DeadLetterMessage,
    ReplayRequest,
    ReplayResult,
    replay,
    select_dead_letters,
)
from pillarbox.brokers.registry import open_dead_letters
from pillarbox.errors import SourceMissingError
from pillarbox_lab.conformance.consumer_harness import BrokerUnderTest, Crash, crash_at
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch, ids, receives_nothing

REQUEST = ReplayRequest("ann@laptop", "the bug is fixed", datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC))


class DeadLetterConformance:
    """Dead letter tests. Requires the `under_test` fixture."""

    @pytest.fixture
    def source_harness(self, under_test: BrokerUnderTest) -> SourceHarness:
        return SourceHarness(under_test)

    def test_listing_dead_letters_shows_the_reason_and_removes_nothing(self, source_harness: SourceHarness) -> None:
        with source_harness.member() as member:
            sent = create_dead_letters(source_harness, member, 3)
        for _ in range(2):
            listed = list_dead_letters(source_harness)
            assert [dead.event_id for dead in listed] == sent
        first = listed[0]
        assert (first.event_type, first.reason, first.attempts) == ("thing.happened", "ValueError: no. 0", "3")
        assert (first.key, first.size) == ("7", len(b'{"n":0}'))
        assert first.position
        assert datetime.fromisoformat(first.dead_lettered_at).utcoffset() is not None
        matching = list_dead_letters(source_harness, DeadLetterFilter(reason="no. 1"))
        assert [dead.event_id for dead in matching] == sent[1:2]
        assert [dead.event_id for dead in list_dead_letters(source_harness, DeadLetterFilter(limit=2))] == sent[:2]

    def test_replayed_message_reaches_only_its_consumer_unchanged_and_leaves_the_dead_letter_queue(
        self, source_harness: SourceHarness
    ) -> None:
        with source_harness.member() as member:
            sent = create_dead_letters(source_harness, member, 3)
            capabilities = source_harness.under_test.capabilities
            with source_harness.member("another") if capabilities.several_consumers else nullcontext() as other:
                if other and capabilities.broadcast:  # each consumer group gets its own copy
                    other.acknowledge(fetch(other, 3))
                assert replay_dead_letters(source_harness, DeadLetterFilter(frozenset({sent[1]}))) == ReplayResult(
                    1, 1, []
                )
                (replayed,) = fetch(member, 1)
                assert (ids([replayed]), replayed.body, replayed.key, replayed.attempts) == (
                    [sent[1]],
                    b'{"n":1}',
                    "7",
                    0,
                )
                assert replayed.source == source_harness.source
                assert not (dead_letters.ADDED | retries.HEADERS) & replayed.headers.keys()
                assert other is None or receives_nothing(other, 1.0)
            member.acknowledge([replayed])
        assert [dead.event_id for dead in list_dead_letters(source_harness)] == [sent[0], sent[2]]
        assert replay_dead_letters(source_harness, DeadLetterFilter(frozenset({sent[1]}))) == ReplayResult(
            0, 0, [sent[1]]
        )

    def test_replay_can_be_limited_and_a_dry_run_only_counts(self, source_harness: SourceHarness) -> None:
        with source_harness.member() as member:
            sent = create_dead_letters(source_harness, member, 4)
            assert replay_dead_letters(source_harness, DeadLetterFilter(), dry_run=True) == ReplayResult(4, 0, [])
            assert replay_dead_letters(source_harness, DeadLetterFilter(limit=1)) == ReplayResult(1, 1, [])
            assert ids(fetch(member, 1)) == sent[:1]
            assert replay_dead_letters(source_harness, DeadLetterFilter()) == ReplayResult(3, 3, [])
            assert sorted(ids(fetch(member, 3))) == sorted(sent[1:])
        assert list_dead_letters(source_harness) == []

    def test_crash_during_a_replay_loses_no_dead_letter(self, source_harness: SourceHarness) -> None:
        with source_harness.member() as member:
            sent = create_dead_letters(source_harness, member, 3)
            with crash_at("dead-letters.sent"), pytest.raises(Crash):
                replay_dead_letters(source_harness, DeadLetterFilter())
            assert ids(fetch(member, 1)) == sent[:1]
            assert [dead.event_id for dead in list_dead_letters(source_harness)] == sent
            replay_dead_letters(source_harness, DeadLetterFilter())
            assert sorted(ids(fetch(member, 3))) == sorted(sent)
        assert list_dead_letters(source_harness) == []

    def test_replayed_message_can_be_dead_lettered_again(self, source_harness: SourceHarness) -> None:
        with source_harness.member() as member:
            (event_id,) = create_dead_letters(source_harness, member, 1)
            replay_dead_letters(source_harness, DeadLetterFilter())
            (replayed,) = fetch(member, 1)
            member.dead_letter(replayed, "ValueError: still", 5)
            member.acknowledge([replayed])
        (dead,) = list_dead_letters(source_harness)
        assert (dead.event_id, dead.reason, dead.attempts) == (event_id, "ValueError: still", "5")

    def test_dead_letter_without_an_event_id_is_selected_by_its_location(self, source_harness: SourceHarness) -> None:
        with source_harness.member() as member:
            source_harness.under_test.send_raw(source_harness.source, b"\x00\xffhello")
            (malformed,) = fetch(member, 1)
            member.dead_letter(malformed, "DeserializationError: no id", 1)
            member.acknowledge([malformed])
            (dead,) = list_dead_letters(source_harness)
            assert dead.event_id == ""
            assert replay_dead_letters(source_harness, DeadLetterFilter(frozenset({dead.location}))) == ReplayResult(
                1, 1, []
            )
            (replayed,) = fetch(member, 1)
            assert (replayed.body, replayed.headers) == (b"\x00\xffhello", malformed.headers)

    def test_unknown_consumer_name_is_reported(self, source_harness: SourceHarness) -> None:
        with (
            pytest.raises(SourceMissingError, match="nobody"),
            open_dead_letters(source_harness.under_test.broker, "nobody", source_harness.source),
        ):
            pass


def create_dead_letters(source_harness: SourceHarness, member: Source, count: int) -> list[str]:
    """Publish `count` events, dead-letter them through `member` and return their IDs."""
    sent = source_harness.send(*[source_harness.message(n) for n in range(count)])
    for n, incoming in enumerate(fetch(member, count)):
        member.dead_letter(incoming, f"ValueError: no. {n}", 3)
        member.acknowledge([incoming])
    return sent


def list_dead_letters(
    source_harness: SourceHarness, selection: DeadLetterFilter = DeadLetterFilter()
) -> list[DeadLetterMessage]:
    """Return the dead letters that match the filter."""
    broker = source_harness.under_test.broker
    with open_dead_letters(broker, source_harness.consumer, source_harness.source) as queue:
        return list(select_dead_letters(queue, selection))


def replay_dead_letters(
    source_harness: SourceHarness, selection: DeadLetterFilter, *, dry_run: bool = False
) -> ReplayResult:
    """Replay the dead letters that match the filter."""
    broker = source_harness.under_test.broker
    with open_dead_letters(broker, source_harness.consumer, source_harness.source) as queue:
        return replay(queue, selection, REQUEST, dry_run=dry_run)
