"""Conformance tests for a publisher's ordering guarantee. `PublisherConformance` includes them.

A message is *withheld* if the publisher does not send it because an earlier message with its key was not confirmed.
"""

from __future__ import annotations

import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence

import pytest

from pillarbox.brokers.publishing import (
    Confirmed,
    InFlightBatch,
    Outcome,
    Publisher,
    Rejected,
    Withheld,
)
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox_lab.conformance.publisher_harness import (
    Arrived,
    PublisherHarness,
    PublisherUnderTest,
    arrived_exactly_once,
    count_outcomes,
    message,
    messages,
)


class PublisherOrderConformance:
    """Checks that an unconfirmed message blocks later messages with the same ordering key, and no others."""

    @pytest.fixture
    def harness(self, under_test: PublisherUnderTest) -> PublisherHarness:
        return PublisherHarness(under_test)

    @pytest.fixture
    def too_large(self, under_test: PublisherUnderTest) -> int:
        """Return a payload size in bytes that the broker rejects, or skip the test."""
        if under_test.too_large is None:
            pytest.skip("needs a size limit, which this broker does not have")
        return under_test.too_large

    @pytest.fixture
    def missing(self, under_test: PublisherUnderTest) -> Destination:
        """Return a destination that does not exist, or skip the test."""
        destination = under_test.missing_destination()
        if destination is None:
            pytest.skip("needs a missing destination, but this broker creates destinations on demand")
        return destination

    # Without failures

    @pytest.mark.parametrize("keys", [1, 7, 600])
    def test_messages_arrive_once_and_in_order_for_each_key(self, harness: PublisherHarness, keys: int) -> None:
        destination = harness.under_test.new_destination()
        sent = messages(destination, 600, keys=keys)
        with harness.publisher() as publisher:
            for start in range(0, 600, 200):
                assert count_outcomes(publisher.publish(sent[start : start + 200])) == {"Confirmed": 200}
        arrived = harness.under_test.arrived(destination, 600)
        assert arrived_exactly_once(sent, arrived)
        assert_delivered_in_order(sent, arrived)

    def test_very_large_batch_keeps_its_order(self, harness: PublisherHarness) -> None:
        destination = harness.under_test.new_destination()
        sent = messages(destination, 5_000, keys=40)
        with harness.publisher() as publisher:
            assert count_outcomes(publisher.publish(sent)) == {"Confirmed": 5_000}
        arrived = harness.under_test.arrived(destination, 5_000)
        assert arrived_exactly_once(sent, arrived)
        assert_delivered_in_order(sent, arrived)

    def test_empty_batch_returns_no_outcomes(self, harness: PublisherHarness) -> None:
        with harness.publisher() as publisher:
            assert publisher.publish([]) == []

    def test_threads_may_share_a_publisher(self, harness: PublisherHarness) -> None:
        destination = harness.under_test.new_destination()
        batches = [[message(destination, key=f"t-{n}", payload=str(i).encode()) for i in range(100)] for n in range(4)]
        outcomes: list[Outcome] = []
        with harness.publisher() as publisher:
            threads = [
                threading.Thread(target=lambda batch=batch: outcomes.extend(publisher.publish(batch)))
                for batch in batches
            ]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join(30)

        assert count_outcomes(outcomes) == {"Confirmed": 400}
        assert_delivered_in_order(
            [item for batch in batches for item in batch], harness.under_test.arrived(destination, 400)
        )

    # With a rejected message

    @pytest.mark.parametrize("position_in_key", [0, 6, 19], ids=["the-first", "in-the-middle", "the-last"])
    def test_rejected_message_withholds_only_later_messages_of_its_key(
        self, harness: PublisherHarness, too_large: int, position_in_key: int
    ) -> None:
        destination = harness.under_test.new_destination()
        sent = messages(destination, 60, keys=3)  # 20 messages for each key
        rejected_index = 3 * position_in_key + 1
        sent[rejected_index] = sent[rejected_index]._replace(payload=b"x" * too_large)
        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)
            assert_key_blocked_at(sent, outcomes, rejected_index)
            arrived = harness.under_test.arrived(destination, 40 + position_in_key)
            assert {item.headers["id"] for item in arrived} == confirmed_ids(sent, outcomes)
            # Once the caller drops the rejected message, the withheld messages can be published.
            rest = [item for item, outcome in zip(sent, outcomes, strict=True) if isinstance(outcome, Withheld)]
            assert len(rest) == 19 - position_in_key
            assert set(count_outcomes(publisher.publish(rest))) <= {"Confirmed"}

        good = sent[:rejected_index] + sent[rejected_index + 1 :]
        if position_in_key != 19:
            assert_delivered_in_order(good, arrived + harness.under_test.arrived(destination, 19 - position_in_key))

    def test_each_rejected_message_withholds_its_own_key(self, harness: PublisherHarness, too_large: int) -> None:
        destination = harness.under_test.new_destination()
        sent = messages(destination, 80, keys=4)
        for index in (9, 14):  # the third message of key k-1 and the fourth of key k-2
            sent[index] = sent[index]._replace(payload=b"x" * (too_large + index))

        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)

        assert count_outcomes_of_key(sent, outcomes, "k-1") == {"Confirmed": 2, "Rejected": 1, "Withheld": 17}
        assert count_outcomes_of_key(sent, outcomes, "k-2") == {"Confirmed": 3, "Rejected": 1, "Withheld": 16}
        assert (
            count_outcomes_of_key(sent, outcomes, "k-0")
            == count_outcomes_of_key(sent, outcomes, "k-3")
            == {"Confirmed": 20}
        )
        withheld = [outcome for outcome in outcomes if isinstance(outcome, Withheld)]
        assert Counter(sent[9].event_id in outcome.reason for outcome in withheld) == {True: 17, False: 16}
        assert Counter(sent[14].event_id in outcome.reason for outcome in withheld) == {True: 16, False: 17}

    def test_key_is_withheld_for_only_the_affected_destination(self, harness: PublisherHarness, too_large: int) -> None:
        blocked_destination = harness.under_test.new_destination()
        destination = harness.under_test.new_destination()
        sent = [*messages(blocked_destination, 10, keys=1), *messages(destination, 10, keys=1)]
        sent[4] = sent[4]._replace(payload=b"x" * too_large)
        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)
        assert_key_blocked_at(sent, outcomes, 4)
        assert_delivered_in_order(sent[10:], harness.under_test.arrived(destination, 10))

    def test_messages_without_a_key_are_never_withheld(self, harness: PublisherHarness, too_large: int) -> None:
        destination = harness.under_test.new_destination()
        sent = [item._replace(key=None) for item in messages(destination, 40)]
        sent[17] = sent[17]._replace(payload=b"x" * too_large)
        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)
        rejected = outcomes.pop(17)
        assert isinstance(rejected, Rejected)
        assert count_outcomes(outcomes) == {"Confirmed": 39}

    def test_unordered_messages_are_never_withheld_and_withhold_no_others(
        self, harness: PublisherHarness, too_large: int
    ) -> None:
        destination = harness.under_test.new_destination()
        sent = messages(destination, 40, keys=1)
        unordered = range(1, 40, 2)
        for rejected_index in (5, 12):  # message 5 is unordered and message 12 is ordered
            sent[rejected_index] = sent[rejected_index]._replace(payload=b"x" * (too_large + rejected_index))

        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent, unordered)
            assert count_outcomes(publisher.publish(sent[14::2])) == {"Confirmed": 13}, (
                "the caller has dropped the rejected message"
            )

        rejected = outcomes[5]
        others = [outcomes[index] for index in unordered if index != 5]
        assert isinstance(rejected, Rejected)
        assert count_outcomes(others) == {"Confirmed": 19}
        assert_key_blocked_at(sent[::2], outcomes[::2], 6)
        arrived = harness.under_test.arrived(destination, 38)
        assert {item.key for item in arrived} == {"k-0"}, "unordered messages must keep their key"
        ordered = {item.event_id for item in sent[::2]} - {sent[12].event_id}
        assert_delivered_in_order(
            sent[:12:2] + sent[14::2], [item for item in arrived if item.headers["id"] in ordered]
        )

    # Pipelining: a batch starts while the previous one is still in flight

    def test_pipelined_batches_arrive_once_and_in_order(self, harness: PublisherHarness) -> None:
        destination = harness.under_test.new_destination()
        sent = messages(destination, 2_000, keys=12)
        with harness.publisher() as publisher:
            for batch in publish_pipelined(publisher, [sent[start : start + 200] for start in range(0, 2_000, 200)]):
                assert count_outcomes(batch) == {"Confirmed": 200}
        arrived = harness.under_test.arrived(destination, 2_000)
        assert arrived_exactly_once(sent, arrived)
        assert_delivered_in_order(sent, arrived)

    @pytest.mark.parametrize("batch_number", [0, 1, 2, 3, 4], ids="batch-{}".format)
    def test_rejected_message_also_withholds_its_key_in_pipelined_batches(
        self, harness: PublisherHarness, too_large: int, batch_number: int
    ) -> None:
        destination = harness.under_test.new_destination()
        sent = messages(destination, 300, keys=12)
        rejected_index = 60 * batch_number + 13
        sent[rejected_index] = sent[rejected_index]._replace(payload=b"x" * too_large)
        with harness.publisher() as publisher:
            batch_outcomes = publish_pipelined(publisher, [sent[start : start + 60] for start in range(0, 300, 60)])

        outcomes = [outcome for batch in batch_outcomes for outcome in batch]
        # Check only up to the end of the next batch. Later batches started after the caller had seen the rejection.
        end = 60 * min(batch_number + 2, 5)
        assert_key_blocked_at(sent[:end], outcomes[:end], rejected_index)
        arrived = harness.under_test.arrived(destination, len(confirmed_ids(sent, outcomes)))
        assert {item.headers["id"] for item in arrived} == confirmed_ids(sent, outcomes)
        others = [item for item in sent if item.key != sent[rejected_index].key]
        assert_delivered_in_order(others, [item for item in arrived if item.key != sent[rejected_index].key])

    def test_unordered_messages_in_pipelined_batches_are_not_withheld_by_a_rejection(
        self, harness: PublisherHarness, too_large: int
    ) -> None:
        destination = harness.under_test.new_destination()
        sent = messages(destination, 40, keys=1)
        sent[4] = sent[4]._replace(payload=b"x" * too_large)
        with harness.publisher() as publisher:
            first, second = publish_pipelined(publisher, [sent[:20], sent[20:]], unordered=range(1, 20, 2))
        assert count_outcomes(first[1::2] + second[1::2]) == {"Confirmed": 20}
        assert_key_blocked_at(sent[::2], first[::2] + second[::2], 2)

    # With a missing destination

    def test_missing_destination_blocks_no_other_and_receives_its_messages_in_order_once_created(
        self, harness: PublisherHarness, missing: Destination
    ) -> None:
        destination = harness.under_test.new_destination()
        to_existing = messages(destination, 60, keys=3)
        to_missing = messages(missing, 60, keys=3)
        mixed = [item for pair in zip(to_existing, to_missing, strict=True) for item in pair]
        with harness.publisher() as publisher:
            outcomes = publisher.publish(mixed)
            assert count_outcomes(outcomes[::2]) == {"Confirmed": 60}
            assert all(is_missing_destination_rejection(outcome) for outcome in outcomes[1:7:2]), (
                "the first outcome of each key must give the reason"
            )
            assert all(
                is_missing_destination_rejection(outcome) or isinstance(outcome, Withheld) for outcome in outcomes[1::2]
            )
            harness.under_test.create(missing)
            resend(publisher.publish, to_missing)

        assert_delivered_in_order(to_existing, harness.under_test.arrived(destination, 60))
        assert_delivered_in_order(to_missing, harness.under_test.arrived(missing, 60))


# Helpers


def publish_pipelined(
    publisher: Publisher, batches: Sequence[Sequence[Message]], unordered: Collection[int] = ()
) -> list[list[Outcome]]:
    """Publish the batches with two in flight at a time, as a relay does, and return the outcomes of each batch."""
    if not publisher.capabilities.pipelining:
        pytest.skip("needs a publisher that supports pipelining")

    results: list[list[Outcome]] = []
    in_flight: deque[InFlightBatch] = deque()
    for batch in batches:
        in_flight.append(publisher.begin(batch, unordered))
        if len(in_flight) == 2:
            results.append(wait_for_outcomes(in_flight.popleft()))

    return results + [wait_for_outcomes(batch) for batch in in_flight]


def wait_for_outcomes(poll_batch: InFlightBatch, seconds: float = 30.0) -> list[Outcome]:
    """Wait up to `seconds` for the outcomes of a batch."""
    deadline = time.monotonic() + seconds
    while (outcomes := poll_batch(0.1)) is None:
        assert time.monotonic() < deadline, "Timed out waiting for the outcomes of a batch"
    return outcomes


def assert_delivered_in_order(sent: Sequence[Message], arrived: Sequence[Arrived]) -> None:
    """Check that exactly the sent messages arrived, and in order for each key if duplicates are ignored.

    Raises:
        AssertionError: Messages are missing, unexpected or out of order. The text reports each kind separately.
    """
    position = {(item.key, item.event_id): index for index, item in enumerate(sent)}
    first_copies = dict.fromkeys((item.key, item.headers["id"]) for item in arrived)
    out_of_order = []
    latest: dict[str | None, int] = {}
    for key, event_id in first_copies:
        if (index := position.get((key, event_id))) is None:
            continue
        if index < latest.get(key, -1):
            out_of_order.append((key, event_id))
        latest[key] = max(index, latest.get(key, -1))

    problems = {
        "missing": [identity for identity in position if identity not in first_copies],
        "unexpected": [identity for identity in first_copies if identity not in position],
        "out of order": out_of_order,
    }
    if any(problems.values()):
        counts = ", ".join(f"{len(identities)} {kind}" for kind, identities in problems.items())
        examples = "; ".join(f"{kind}: {identities[:3]}" for kind, identities in problems.items() if identities)
        raise AssertionError(f"Of {len(sent)} messages: {counts}. Examples (key, event ID): {examples}")


def assert_key_blocked_at(sent: Sequence[Message], outcomes: Sequence[Outcome], rejected_index: int) -> None:
    """Assert that `sent[rejected_index]` was rejected and that the messages of all other keys were confirmed.

    Earlier messages with the same key must be confirmed too. Later ones must be withheld, with a reason that names the
    rejected event.
    """
    rejected = outcomes[rejected_index]
    assert isinstance(rejected, Rejected), rejected
    assert rejected.scope == "route" or (rejected.scope, rejected.certain) == ("event", True)
    key = (sent[rejected_index].destination, sent[rejected_index].key)
    for index, (item, outcome) in enumerate(zip(sent, outcomes, strict=True)):
        if index > rejected_index and (item.destination, item.key) == key:
            assert isinstance(outcome, Withheld), (index, outcome)
            assert sent[rejected_index].event_id in outcome.reason
        elif index != rejected_index:
            assert isinstance(outcome, Confirmed), (index, outcome)


def confirmed_ids(sent: Sequence[Message], outcomes: Sequence[Outcome]) -> set[str]:
    return {item.event_id for item, outcome in zip(sent, outcomes, strict=True) if isinstance(outcome, Confirmed)}


def count_outcomes_of_key(sent: Sequence[Message], outcomes: Sequence[Outcome], key: str) -> dict[str, int]:
    """Count the outcomes of one key's messages by type."""
    return Counter(type(outcome).__name__ for item, outcome in zip(sent, outcomes, strict=True) if item.key == key)


def is_missing_destination_rejection(outcome: Outcome) -> bool:
    """Return whether the outcome is a retryable rejection for a missing destination."""
    return isinstance(outcome, Rejected) and outcome.scope == "destination" and outcome.certain


def resend(
    publish: Callable[[Sequence[Message]], list[Outcome]], sent: Sequence[Message], *, seconds: float = 30
) -> None:
    """Publish the unconfirmed messages again, in order, until all are confirmed. A relay does the same."""
    deadline = time.monotonic() + seconds
    unconfirmed = list(sent)
    while unconfirmed:
        assert time.monotonic() < deadline, f"Timed out with {len(unconfirmed)} unconfirmed messages"
        outcomes = publish(unconfirmed)
        unconfirmed = [
            item for item, outcome in zip(unconfirmed, outcomes, strict=True) if not isinstance(outcome, Confirmed)
        ]
