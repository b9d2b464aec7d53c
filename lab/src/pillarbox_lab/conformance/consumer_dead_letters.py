"""Dead letters looked at and sent again: to their own consumer alone, at least once, never lost."""

from __future__ import annotations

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
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch, ids, nothing_comes

REQUEST = ReplayRequest("ann@laptop", "the bug is mended", datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC))


class DeadLetterConformance:
    """Needs the fixture ``under_test`` of :class:`~.consumer.ConsumerConformance`."""

    @pytest.fixture
    def source_harness(self, under_test: BrokerUnderTest) -> SourceHarness:
        """The broker and a source of this test's own."""
        return SourceHarness(under_test)

    def test_a_look_tells_why_and_changes_nothing(self, source_harness: SourceHarness) -> None:
        with source_harness.member() as member:
            sent = give_up(source_harness, member, 3)
        for _ in range(2):
            found = look(source_harness)
            assert [dead.event_id for dead in found] == sent
        first = found[0]
        assert (first.event_type, first.reason, first.attempts) == ("thing.happened", "ValueError: no. 0", "3")
        assert (first.key, first.size) == ("7", len(b'{"n":0}'))
        assert first.position
        assert datetime.fromisoformat(first.dead_lettered_at).utcoffset() is not None
        assert [dead.event_id for dead in look(source_harness, DeadLetterFilter(reason="no. 1"))] == sent[1:2]
        assert [dead.event_id for dead in look(source_harness, DeadLetterFilter(limit=2))] == sent[:2]

    def test_a_replayed_dead_letter_comes_as_it_was_to_its_consumer_alone_and_leaves(
        self, source_harness: SourceHarness
    ) -> None:
        with source_harness.member() as member:
            sent = give_up(source_harness, member, 3)
            with source_harness.member("another") as other:
                if source_harness.under_test.capabilities.broadcast:
                    other.acknowledge(fetch(other, 3))
                assert send_again(source_harness, DeadLetterFilter(frozenset({sent[1]}))) == ReplayResult(1, 1, [])
                (again,) = fetch(member, 1)
                assert (ids([again]), again.body, again.key, again.attempts) == ([sent[1]], b'{"n":1}', "7", 0)
                assert again.source == source_harness.source
                assert not (dead_letters.ADDED | retries.HEADERS) & again.headers.keys()
                assert nothing_comes(other, 1.0)
            member.acknowledge([again])
        assert [dead.event_id for dead in look(source_harness)] == [sent[0], sent[2]]
        assert send_again(source_harness, DeadLetterFilter(frozenset({sent[1]}))) == ReplayResult(0, 0, [sent[1]])

    def test_all_of_them_or_a_few_can_be_replayed_and_a_dry_run_only_counts(
        self, source_harness: SourceHarness
    ) -> None:
        with source_harness.member() as member:
            sent = give_up(source_harness, member, 4)
            assert send_again(source_harness, DeadLetterFilter(), dry_run=True) == ReplayResult(4, 0, [])
            assert send_again(source_harness, DeadLetterFilter(limit=1)) == ReplayResult(1, 1, [])
            assert ids(fetch(member, 1)) == sent[:1]
            assert send_again(source_harness, DeadLetterFilter()) == ReplayResult(3, 3, [])
            assert sorted(ids(fetch(member, 3))) == sorted(sent[1:])
        assert look(source_harness) == []

    def test_a_replay_that_is_killed_in_the_middle_loses_none(self, source_harness: SourceHarness) -> None:
        with source_harness.member() as member:
            sent = give_up(source_harness, member, 3)
            with crash_at("dead-letters.sent"), pytest.raises(Crash):
                send_again(source_harness, DeadLetterFilter())
            assert ids(fetch(member, 1)) == sent[:1]
            assert [dead.event_id for dead in look(source_harness)] == sent
            send_again(source_harness, DeadLetterFilter())
            assert sorted(ids(fetch(member, 3))) == sorted(sent)
        assert look(source_harness) == []

    def test_one_that_is_given_up_again_is_a_dead_letter_again(self, source_harness: SourceHarness) -> None:
        with source_harness.member() as member:
            (event_id,) = give_up(source_harness, member, 1)
            send_again(source_harness, DeadLetterFilter())
            (again,) = fetch(member, 1)
            member.dead_letter(again, "ValueError: still", 5)
            member.acknowledge([again])
        (dead,) = look(source_harness)
        assert (dead.event_id, dead.reason, dead.attempts) == (event_id, "ValueError: still", "5")

    def test_a_dead_letter_without_event_id_is_named_by_its_place(self, source_harness: SourceHarness) -> None:
        with source_harness.member() as member:
            source_harness.under_test.send_foreign(source_harness.source, b"\x00\xffhello")
            (foreign,) = fetch(member, 1)
            member.dead_letter(foreign, "DeserializationError: no id", 1)
            member.acknowledge([foreign])
            (dead,) = look(source_harness)
            assert dead.event_id == ""
            assert send_again(source_harness, DeadLetterFilter(frozenset({dead.location}))) == ReplayResult(1, 1, [])
            (again,) = fetch(member, 1)
            assert (again.body, again.headers) == (b"\x00\xffhello", foreign.headers)

    def test_a_consumer_that_never_was_is_named(self, source_harness: SourceHarness) -> None:
        with (
            pytest.raises(SourceMissingError, match="nobody"),
            open_dead_letters(source_harness.under_test.broker, "nobody", source_harness.source),
        ):
            pass


def give_up(source_harness: SourceHarness, member: Source, number: int) -> list[str]:
    """Send events and let the member set them aside; their ids."""
    sent = source_harness.send(*[source_harness.message(n) for n in range(number)])
    for n, incoming in enumerate(fetch(member, number)):
        member.dead_letter(incoming, f"ValueError: no. {n}", 3)
        member.acknowledge([incoming])
    return sent


def look(source_harness: SourceHarness, choice: DeadLetterFilter = DeadLetterFilter()) -> list[DeadLetterMessage]:
    """The dead letters of the choice."""
    broker = source_harness.under_test.broker
    with open_dead_letters(broker, source_harness.consumer, source_harness.source) as queue:
        return list(select_dead_letters(queue, choice))


def send_again(source_harness: SourceHarness, choice: DeadLetterFilter, *, dry_run: bool = False) -> ReplayResult:
    """Replay the dead letters of the choice."""
    broker = source_harness.under_test.broker
    with open_dead_letters(broker, source_harness.consumer, source_harness.source) as queue:
        return replay(queue, choice, REQUEST, dry_run=dry_run)
