"""The part of a publisher's contract that is about order: of each key what is confirmed comes first.

It belongs to :class:`.publisher.PublisherConformance`.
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
    PipelinedPublisher,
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
    kinds,
    message,
    messages,
    same,
)


class PublisherOrderConformance:
    """Nothing overtakes what is not confirmed of its ordering key, and nothing else waits for it."""

    @pytest.fixture
    def harness(self, under_test: PublisherUnderTest) -> PublisherHarness:
        """The broker and messages for it."""
        return PublisherHarness(under_test)

    @pytest.fixture
    def too_large(self, under_test: PublisherUnderTest) -> int:
        """How many bytes the broker refuses."""
        if under_test.too_large is None:
            pytest.skip("needs a size limit, which this broker does not have")
        return under_test.too_large

    @pytest.fixture
    def missing(self, under_test: PublisherUnderTest) -> Destination:
        """A destination that does not exist."""
        found = under_test.missing_destination()
        if found is None:
            pytest.skip("needs a missing destination, which this broker does not know")
        return found

    # All is well ------------------------------------------------------------------------------------------------------

    @pytest.mark.parametrize("keys", [1, 7, 600])
    def test_all_arrive_once_and_each_key_in_the_order_of_the_list(self, harness: PublisherHarness, keys: int) -> None:
        there = harness.under_test.new_destination()
        sent = messages(there, 600, keys=keys)
        with harness.publisher() as publisher:
            for start in range(0, 600, 200):
                assert kinds(publisher.publish(sent[start : start + 200])) == {"Confirmed": 200}
        arrived = harness.under_test.arrived(there, 600)
        assert same(sent, arrived)
        assert_delivered_in_order(sent, arrived)

    def test_a_batch_larger_than_any_window_keeps_its_order(self, harness: PublisherHarness) -> None:
        there = harness.under_test.new_destination()
        sent = messages(there, 5_000, keys=40)
        with harness.publisher() as publisher:
            assert kinds(publisher.publish(sent)) == {"Confirmed": 5_000}
        arrived = harness.under_test.arrived(there, 5_000)
        assert same(sent, arrived)
        assert_delivered_in_order(sent, arrived)

    def test_an_empty_batch_is_no_work(self, harness: PublisherHarness) -> None:
        with harness.publisher() as publisher:
            assert publisher.publish([]) == []

    def test_threads_may_share_a_publisher(self, harness: PublisherHarness) -> None:
        there = harness.under_test.new_destination()
        batches = [[message(there, key=f"t-{n}", payload=str(i).encode()) for i in range(100)] for n in range(4)]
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
        assert kinds(outcomes) == {"Confirmed": 400}
        assert_delivered_in_order([one for batch in batches for one in batch], harness.under_test.arrived(there, 400))

    # One is refused ---------------------------------------------------------------------------------------------------

    @pytest.mark.parametrize("at", [0, 6, 19], ids=["the-first", "in-the-middle", "the-last"])
    def test_behind_a_refused_message_its_key_waits_and_no_other(
        self, harness: PublisherHarness, too_large: int, at: int
    ) -> None:
        there = harness.under_test.new_destination()
        sent = messages(there, 60, keys=3)  # 20 of each
        bad = 3 * at + 1
        sent[bad] = sent[bad]._replace(payload=b"x" * too_large)
        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)
            assert_stopped_at(sent, outcomes, bad)
            arrived = harness.under_test.arrived(there, 40 + at)
            assert {one.headers["id"] for one in arrived} == confirmed_ids(sent, outcomes)
            # The caller gives that one up, and the rest may go.
            rest = [one for one, outcome in zip(sent, outcomes, strict=True) if isinstance(outcome, Withheld)]
            assert len(rest) == 19 - at
            assert set(kinds(publisher.publish(rest))) <= {"Confirmed"}
        good = sent[:bad] + sent[bad + 1 :]
        if at != 19:
            assert_delivered_in_order(good, arrived + harness.under_test.arrived(there, 19 - at))

    def test_two_refused_messages_stop_their_own_keys_each(self, harness: PublisherHarness, too_large: int) -> None:
        there = harness.under_test.new_destination()
        sent = messages(there, 80, keys=4)
        for at in (9, 14):  # the third of key k-1, the fourth of key k-2
            sent[at] = sent[at]._replace(payload=b"x" * (too_large + at))
        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)
        assert kinds_of_key(sent, outcomes, "k-1") == {"Confirmed": 2, "Rejected": 1, "Withheld": 17}
        assert kinds_of_key(sent, outcomes, "k-2") == {"Confirmed": 3, "Rejected": 1, "Withheld": 16}
        assert kinds_of_key(sent, outcomes, "k-0") == kinds_of_key(sent, outcomes, "k-3") == {"Confirmed": 20}
        waits = [one for one in outcomes if isinstance(one, Withheld)]
        assert Counter(sent[9].event_id in one.reason for one in waits) == {True: 17, False: 16}
        assert Counter(sent[14].event_id in one.reason for one in waits) == {True: 16, False: 17}

    def test_a_key_is_held_back_for_the_one_destination_only(self, harness: PublisherHarness, too_large: int) -> None:
        here, there = harness.under_test.new_destination(), harness.under_test.new_destination()
        sent = [*messages(here, 10, keys=1), *messages(there, 10, keys=1)]
        sent[4] = sent[4]._replace(payload=b"x" * too_large)
        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)
        assert_stopped_at(sent, outcomes, 4)
        assert_delivered_in_order(sent[10:], harness.under_test.arrived(there, 10))

    def test_messages_without_a_key_wait_for_nobody(self, harness: PublisherHarness, too_large: int) -> None:
        there = harness.under_test.new_destination()
        sent = [one._replace(key=None) for one in messages(there, 40)]
        sent[17] = sent[17]._replace(payload=b"x" * too_large)
        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)
        refused = outcomes.pop(17)
        assert isinstance(refused, Rejected)
        assert kinds(outcomes) == {"Confirmed": 39}

    def test_unordered_messages_of_a_key_wait_for_none_and_hold_up_none(
        self, harness: PublisherHarness, too_large: int
    ) -> None:
        there = harness.under_test.new_destination()
        sent, unordered = messages(there, 40, keys=1), range(1, 40, 2)
        for bad in (5, 12):  # an unordered one, and an ordered one
            sent[bad] = sent[bad]._replace(payload=b"x" * (too_large + bad))
        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent, unordered)
            assert kinds(publisher.publish(sent[14::2])) == {"Confirmed": 13}, "the caller has given the bad one up"
        refused, others = outcomes[5], [outcomes[at] for at in unordered if at != 5]
        assert isinstance(refused, Rejected)
        assert kinds(others) == {"Confirmed": 19}
        assert_stopped_at(sent[::2], outcomes[::2], 6)
        arrived = harness.under_test.arrived(there, 38)
        assert {one.key for one in arrived} == {"k-0"}, "the key travels with all of them"
        ordered = {one.event_id for one in sent[::2]} - {sent[12].event_id}
        assert_delivered_in_order(sent[:12:2] + sent[14::2], [one for one in arrived if one.headers["id"] in ordered])

    # The next batch is begun while the one before is under way -------------------------------------------------------

    def test_batches_that_are_begun_ahead_arrive_once_and_in_order(self, harness: PublisherHarness) -> None:
        there = harness.under_test.new_destination()
        sent = messages(there, 2_000, keys=12)
        with harness.publisher() as publisher:
            for some in begun_ahead(publisher, [sent[at : at + 200] for at in range(0, 2_000, 200)]):
                assert kinds(some) == {"Confirmed": 200}
        arrived = harness.under_test.arrived(there, 2_000)
        assert same(sent, arrived)
        assert_delivered_in_order(sent, arrived)

    @pytest.mark.parametrize("at", [0, 1, 2, 3, 4], ids="batch-{}".format)
    def test_behind_a_refused_message_its_key_waits_in_the_batches_begun_ahead_as_well(
        self, harness: PublisherHarness, too_large: int, at: int
    ) -> None:
        there = harness.under_test.new_destination()
        sent = messages(there, 300, keys=12)
        bad = 60 * at + 13
        sent[bad] = sent[bad]._replace(payload=b"x" * too_large)
        with harness.publisher() as publisher:
            ended = begun_ahead(publisher, [sent[start : start + 60] for start in range(0, 300, 60)])
        outcomes = [outcome for some in ended for outcome in some]
        overlap = 60 * min(at + 2, 5)  # what is begun later was begun knowing of the refusal
        assert_stopped_at(sent[:overlap], outcomes[:overlap], bad)
        arrived = harness.under_test.arrived(there, len(confirmed_ids(sent, outcomes)))
        assert {one.headers["id"] for one in arrived} == confirmed_ids(sent, outcomes)
        others = [one for one in sent if one.key != sent[bad].key]
        assert_delivered_in_order(others, [one for one in arrived if one.key != sent[bad].key])

    def test_unordered_messages_begun_ahead_arrive_behind_a_refused_one_of_their_key(
        self, harness: PublisherHarness, too_large: int
    ) -> None:
        there = harness.under_test.new_destination()
        sent = messages(there, 40, keys=1)
        sent[4] = sent[4]._replace(payload=b"x" * too_large)
        with harness.publisher() as publisher:
            one, two = begun_ahead(publisher, [sent[:20], sent[20:]], unordered=range(1, 20, 2))
        assert kinds(one[1::2] + two[1::2]) == {"Confirmed": 20}
        assert_stopped_at(sent[::2], one[::2] + two[::2], 2)

    # The destination is missing ---------------------------------------------------------------------------------------

    def test_a_missing_destination_stops_no_other_and_catches_up_in_order(
        self, harness: PublisherHarness, missing: Destination
    ) -> None:
        there = harness.under_test.new_destination()
        good, late = messages(there, 60, keys=3), messages(missing, 60, keys=3)
        mixed = [one for pair in zip(good, late, strict=True) for one in pair]
        with harness.publisher() as publisher:
            outcomes = publisher.publish(mixed)
            assert kinds(outcomes[::2]) == {"Confirmed": 60}
            assert all(is_missing(outcome) for outcome in outcomes[1:7:2]), "the first of each key says why"
            assert all(is_missing(one) or isinstance(one, Withheld) for one in outcomes[1::2])
            harness.under_test.create(missing)
            resend(publisher.publish, late)
        assert_delivered_in_order(good, harness.under_test.arrived(there, 60))
        assert_delivered_in_order(late, harness.under_test.arrived(missing, 60))


# Helpers --------------------------------------------------------------------------------------------------------------


def begun_ahead(
    publisher: Publisher, batches: Sequence[Sequence[Message]], unordered: Collection[int] = ()
) -> list[list[Outcome]]:
    """The outcomes of each, with one batch begun behind the one that is awaited, as a relay does."""
    if not isinstance(publisher, PipelinedPublisher):
        pytest.skip("needs a publisher that begins a batch while another is under way")
    found: list[list[Outcome]] = []
    under_way: deque[InFlightBatch] = deque()
    for batch in batches:
        under_way.append(publisher.begin(batch, unordered))
        if len(under_way) == 2:
            found.append(ended(under_way.popleft()))
    return found + [ended(wait) for wait in under_way]


def ended(wait: InFlightBatch, seconds: float = 30.0) -> list[Outcome]:
    """Its outcomes, within this time."""
    until = time.monotonic() + seconds
    while (outcomes := wait(0.1)) is None:
        assert time.monotonic() < until, "a batch has no outcomes"
    return outcomes


def assert_delivered_in_order(sent: Sequence[Message], arrived: Sequence[Arrived]) -> None:
    """Check that exactly the sent messages arrived, and that their first copies are in order for each key.

    Raises:
        AssertionError: Messages are missing, unexpected or out of order. The text reports each kind separately.
    """
    position = {(one.key, one.event_id): index for index, one in enumerate(sent)}
    first_copies = dict.fromkeys((one.key, one.headers["id"]) for one in arrived)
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
        counts = ", ".join(f"{len(found)} {kind}" for kind, found in problems.items())
        examples = "; ".join(f"{kind}: {found[:3]}" for kind, found in problems.items() if found)
        raise AssertionError(f"Of {len(sent)} messages: {counts}. Examples (key, event ID): {examples}")


def assert_stopped_at(sent: Sequence[Message], outcomes: Sequence[Outcome], bad: int) -> None:
    """The message at ``bad`` is refused, what follows of its key withheld in its name, all else confirmed."""
    refused = outcomes[bad]
    assert isinstance(refused, Rejected), refused
    assert refused.permanent or refused.route_wide
    key = (sent[bad].destination, sent[bad].key)
    for at, (one, outcome) in enumerate(zip(sent, outcomes, strict=True)):
        if at > bad and (one.destination, one.key) == key:
            assert isinstance(outcome, Withheld), (at, outcome)
            assert sent[bad].event_id in outcome.reason
        elif at != bad:
            assert isinstance(outcome, Confirmed), (at, outcome)


def confirmed_ids(sent: Sequence[Message], outcomes: Sequence[Outcome]) -> set[str]:
    """The event ids of what is confirmed."""
    return {one.event_id for one, outcome in zip(sent, outcomes, strict=True) if isinstance(outcome, Confirmed)}


def kinds_of_key(sent: Sequence[Message], outcomes: Sequence[Outcome], key: str) -> dict[str, int]:
    """How many of each kind the messages of a key met."""
    return Counter(type(outcome).__name__ for one, outcome in zip(sent, outcomes, strict=True) if one.key == key)


def is_missing(outcome: Outcome) -> bool:
    """Refused because there is no such destination."""
    return isinstance(outcome, Rejected) and outcome.destination_wide and not outcome.permanent


def resend(
    publish: Callable[[Sequence[Message]], list[Outcome]], sent: Sequence[Message], *, seconds: float = 30
) -> None:
    """As a relay does: what is not confirmed is sent again, in order, until all is."""
    deadline = time.monotonic() + seconds
    left = list(sent)
    while left:
        assert time.monotonic() < deadline, f"{len(left)} are not confirmed in time"
        outcomes = publish(left)
        left = [one for one, outcome in zip(left, outcomes, strict=True) if not isinstance(outcome, Confirmed)]
