"""Acknowledging in any order: what is finished never comes again, what is not always does."""

from __future__ import annotations

import pytest

from pillarbox_lab.conformance.consumer_harness import BrokerUnderTest
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch, ids, nothing_comes


class PositionConformance:
    """Needs the fixture ``under_test`` of :class:`~.consumer.ConsumerConformance`."""

    @pytest.fixture
    def source_harness(self, under_test: BrokerUnderTest) -> SourceHarness:
        """The broker and a source of this test's own."""
        return SourceHarness(under_test)

    def test_what_is_not_finished_comes_again_however_much_behind_it_is(self, source_harness: SourceHarness) -> None:
        sent = source_harness.send(*[source_harness.message(n) for n in range(6)])
        with source_harness.member() as member:
            got = fetch(member, 6)
            assert ids(got) == sent
            member.acknowledge([got[5], got[1]])
            member.acknowledge([got[4], got[2], got[0]])
        with source_harness.member() as member:
            again = fetch(member, 1)
            assert ids(again)[0] == sent[3]  # the only one for sure: a log gives those behind it, too

    def test_when_the_gap_is_closed_everything_is_finished(self, source_harness: SourceHarness) -> None:
        source_harness.send(*[source_harness.message(n) for n in range(5)])
        with source_harness.member() as member:
            got = fetch(member, 5)
            member.acknowledge(got[1:])
            member.acknowledge(got[:1])
        (last,) = source_harness.send(source_harness.message(9))
        with source_harness.member() as member:
            assert ids(fetch(member, 1)) == [last]

    def test_each_key_goes_on_beside_one_that_is_not_finished(self, source_harness: SourceHarness) -> None:
        sent = source_harness.send(*[source_harness.message(n, key=f"k{n}") for n in range(12)])
        with source_harness.member() as member:
            got = fetch(member, 12)
            slow = got[3]
            member.acknowledge([one for one in got if one is not slow])
            assert member.owns(slow)
            more = source_harness.send(*[source_harness.message(n, key=f"k{n}") for n in range(3)])
            assert sorted(ids(fetch(member, 3))) == sorted(more)
        with source_harness.member() as member:
            assert ids([slow])[0] in ids(fetch(member, 4))
        assert len(set(sent)) == 12

    def test_a_pause_delivers_nothing_and_loses_nothing(self, source_harness: SourceHarness) -> None:
        with source_harness.member() as member:
            sent = source_harness.send(*[source_harness.message(n) for n in range(4)])
            for _ in range(8):
                assert member.poll(0.1, 0) == []
            assert ids(fetch(member, 4, limit=2)) == sent
            assert nothing_comes(member, 0.3)
