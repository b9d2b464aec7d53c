"""Conformance tests for `Source.retry_later(message, delay, reason, attempts)`, which redelivers a message later."""

from __future__ import annotations

import time

import pytest

from pillarbox.brokers import dead_letters, retries
from pillarbox.brokers.consuming import IncomingMessage, Source
from pillarbox_lab.conformance.consumer_harness import WAIT, BrokerUnderTest
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch, ids, receives_nothing


class RetryConformance:
    """Delayed redelivery tests for a broker's `Source`. Requires the `under_test` fixture."""

    @pytest.fixture
    def source_harness(self, under_test: BrokerUnderTest) -> SourceHarness:
        """Return a harness with a new topic or queue. Its `member()` opens one `Source` in a consumer group."""
        return SourceHarness(under_test)

    def test_retried_message_is_redelivered_unchanged_after_the_delay(self, source_harness: SourceHarness) -> None:
        source_harness.send(source_harness.message(headers='{"trace":"ünï-☃","empty":""}', key="k-1"))
        with source_harness.member() as member:
            (first,) = fetch(member, 1)
            assert first.attempts == 0
            retried_at = time.monotonic()
            member.retry_later(first, 0.5, "ValueError: not yet ☃", 2)
            member.acknowledge([first])
            (redelivered,) = fetch(member, 1)
            assert time.monotonic() - retried_at >= 0.45
            assert redelivered.attempts == 2
            assert (redelivered.source, redelivered.key, redelivered.headers, redelivered.body) == (
                first.source,
                first.key,
                first.headers,
                first.body,
            )
            assert not retries.HEADERS & redelivered.headers.keys()
            member.retry_later(redelivered, 0.0, "ValueError: still not", 3)
            member.acknowledge([redelivered])
            (third,) = fetch(member, 1)
            assert (third.attempts, third.headers, third.body) == (3, first.headers, first.body)
            member.acknowledge([third])
        with source_harness.member() as member:
            assert receives_nothing(member, 1.0)

    def test_long_retry_delay_blocks_neither_new_messages_nor_shorter_delays(
        self, source_harness: SourceHarness
    ) -> None:
        source_harness.send(*[source_harness.message(n) for n in range(3)])
        with source_harness.member() as member:
            slow, quick, other = fetch(member, 3)
            member.retry_later(slow, 60.0, "later", 1)
            member.retry_later(quick, 0.2, "soon", 1)
            member.acknowledge([slow, quick, other])
            (new_id,) = source_harness.send(source_harness.message(9))
            received = fetch(member, 2)
            assert set(ids(received)) == {new_id, *ids([quick])}
            member.acknowledge(received)
            assert receives_nothing(member, 0.5)

    def test_retried_message_is_redelivered_only_to_its_own_consumer(self, source_harness: SourceHarness) -> None:
        if not source_harness.under_test.capabilities.several_consumers:
            pytest.skip("this broker allows only one consumer for each source")
        source_harness.send(source_harness.message())
        with source_harness.member() as member_a, source_harness.member("another") as member_b:
            first, receiver, bystander = receive_from_either(member_a, member_b)
            if source_harness.under_test.capabilities.broadcast:  # each consumer group gets its own copy
                bystander.acknowledge(fetch(bystander, 1))
            receiver.retry_later(first, 0.1, "again", 1)
            receiver.acknowledge([first])
            redelivered = fetch(receiver, 1)
            assert ids(redelivered) == ids([first])
            assert receives_nothing(bystander, 1.0)
            receiver.acknowledge(redelivered)

    def test_pending_retry_survives_a_consumer_restart(self, source_harness: SourceHarness) -> None:
        source_harness.send(source_harness.message())
        with source_harness.member() as member:
            (first,) = fetch(member, 1)
            member.retry_later(first, 0.3, "again", 4)
            member.acknowledge([first])
        with source_harness.member() as member:
            (redelivered,) = fetch(member, 1)
            assert redelivered.attempts == 4
        # That member did not acknowledge the message, so the next member receives it again.
        with source_harness.member() as member:
            (once_more,) = fetch(member, 1)
            assert (ids([once_more]), once_more.attempts) == (ids([first]), 4)
            member.acknowledge([once_more])

    def test_dead_letter_after_a_retry_has_the_original_headers_and_no_retry_headers(
        self, source_harness: SourceHarness
    ) -> None:
        source_harness.send(source_harness.message(headers='{"trace":"t-1"}'))
        with source_harness.member() as member:
            (first,) = fetch(member, 1)
            member.retry_later(first, 0.1, "once", 1)
            member.acknowledge([first])
            (redelivered,) = fetch(member, 1)
            member.dead_letter(redelivered, "ValueError: for good", 2)
            member.acknowledge([redelivered])
            name = dead_letters.dead_letter_name(source_harness.source, source_harness.consumer)
            (dead,) = source_harness.under_test.dead_letters(name, 1)
            assert dead.body == first.body
            assert {name: dead.headers[name] for name in first.headers} == first.headers
            assert dead.headers[dead_letters.SOURCE] == source_harness.source
            assert (dead.headers[dead_letters.REASON], dead.headers[dead_letters.ATTEMPTS]) == (
                "ValueError: for good",
                "2",
            )
            assert dead.headers[dead_letters.POSITION]
            assert not retries.HEADERS & dead.headers.keys()


def receive_from_either(member_a: Source, member_b: Source) -> tuple[IncomingMessage, Source, Source]:
    """Poll both members until a message arrives. Return the message, its receiver and the other member.

    A queue delivers a message to only one of its consumers, and the test cannot choose which.
    """
    deadline = time.monotonic() + WAIT
    while time.monotonic() < deadline:
        for receiver, bystander in ((member_a, member_b), (member_b, member_a)):
            for incoming in receiver.poll(0.1, 1):
                return incoming, receiver, bystander
    raise AssertionError("Neither member received the message")
