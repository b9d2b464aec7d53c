"""Conformance tests for the redelivery of unacknowledged messages. A *member* is one consumer of a group."""

from __future__ import annotations

import pytest

from pillarbox_lab.conformance.consumer_harness import BrokerUnderTest
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch, ids, receives_nothing


class PositionConformance:
    """Acknowledgment tests for a broker's `Source`. Requires the `under_test` fixture."""

    @pytest.fixture
    def source_harness(self, under_test: BrokerUnderTest) -> SourceHarness:
        return SourceHarness(under_test)

    def test_unacknowledged_message_is_redelivered_even_if_later_ones_were_acknowledged(
        self, source_harness: SourceHarness
    ) -> None:
        sent = source_harness.send(*[source_harness.message(n) for n in range(6)])
        with source_harness.member() as member:
            received = fetch(member, 6)
            assert ids(received) == sent
            member.acknowledge([received[5], received[1]])
            member.acknowledge([received[4], received[2], received[0]])

        with source_harness.member() as member:
            redelivered = fetch(member, 1)
            # Check only the first message, because a log-based broker also redelivers the messages after it.
            assert ids(redelivered)[0] == sent[3]

    def test_nothing_is_redelivered_once_the_acknowledgment_gap_is_closed(self, source_harness: SourceHarness) -> None:
        source_harness.send(*[source_harness.message(n) for n in range(5)])
        with source_harness.member() as member:
            received = fetch(member, 5)
            member.acknowledge(received[1:])
            member.acknowledge(received[:1])
        (last,) = source_harness.send(source_harness.message(9))
        with source_harness.member() as member:
            assert ids(fetch(member, 1)) == [last]

    def test_unacknowledged_message_does_not_block_other_keys(self, source_harness: SourceHarness) -> None:
        sent = source_harness.send(*[source_harness.message(n, key=f"k{n}") for n in range(12)])
        with source_harness.member() as member:
            received = fetch(member, 12)
            slow = received[3]
            member.acknowledge([incoming for incoming in received if incoming is not slow])
            assert member.owns(slow)
            more = source_harness.send(*[source_harness.message(n, key=f"k{n}") for n in range(3)])
            assert sorted(ids(fetch(member, 3))) == sorted(more)

        with source_harness.member() as member:
            assert ids([slow])[0] in ids(fetch(member, 4))

        assert len(set(sent)) == 12

    def test_polling_with_a_limit_of_zero_delivers_nothing_and_loses_nothing(
        self, source_harness: SourceHarness
    ) -> None:
        with source_harness.member() as member:
            sent = source_harness.send(*[source_harness.message(n) for n in range(4)])
            for _ in range(8):
                assert member.poll(0.1, 0) == []
            assert ids(fetch(member, 4, limit=2)) == sent
            assert receives_nothing(member, 0.3)
