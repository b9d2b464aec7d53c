"""The contract of a publisher: one honest outcome per message, and what is confirmed has arrived, unchanged.

Subclass :class:`PublisherConformance` in a test module and give it one fixture::

    class TestMyBroker(PublisherConformance):
        @pytest.fixture
        def under_test(self) -> PublisherUnderTest: ...
"""

from __future__ import annotations

import time

import pytest

from pillarbox.brokers.publishing import Confirmed, Outcome, PublisherCapabilities, Rejected
from pillarbox.events.destination import Destination
from pillarbox.events.message import to_headers
from pillarbox_lab.conformance.publisher_harness import (
    PublisherHarness,
    PublisherUnderTest,
    kinds,
    message,
    messages,
    needs,
    same,
)
from pillarbox_lab.conformance.publisher_order import PublisherOrderConformance


class PublisherConformance(PublisherOrderConformance):
    """What every broker's publisher must do. A skip names the capability that the publisher does not declare."""

    @pytest.fixture
    def capabilities(self, under_test: PublisherUnderTest) -> PublisherCapabilities:
        """What the publisher declares."""
        return under_test.publisher().capabilities

    # Arriving ---------------------------------------------------------------------------------------------------------

    def test_what_is_confirmed_has_arrived_once(self, harness: PublisherHarness) -> None:
        there = harness.under_test.new_destination()
        sent = messages(there, 50)
        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)
        assert kinds(outcomes) == {"Confirmed": 50}
        assert same(sent, harness.under_test.arrived(there, 50))

    @pytest.mark.parametrize(
        "payload",
        [b"", b"\0", b"null", bytes(range(256)) * 3, "ünï-☃-😀".encode(), b"x" * 900_000],
        ids=["empty", "NUL", "null", "all-bytes", "unicode", "900-kB"],
    )
    def test_a_payload_arrives_byte_for_byte(self, harness: PublisherHarness, payload: bytes) -> None:
        there = harness.under_test.new_destination()
        with harness.publisher() as publisher:
            (outcome,) = publisher.publish([message(there, payload=payload)])
        assert isinstance(outcome, Confirmed)
        assert [one.body for one in harness.under_test.arrived(there, 1)] == [payload]

    def test_the_headers_and_the_key_arrive(
        self, harness: PublisherHarness, capabilities: PublisherCapabilities
    ) -> None:
        needs(capabilities.headers, "headers")
        there = harness.under_test.new_destination()
        sent = message(there, headers='{"trace":"ünï-☃","empty":"","x-long":"%s"}' % ("y" * 4_000), key="ключ-☃")
        with harness.publisher() as publisher:
            publisher.publish([sent])
        (arrived,) = harness.under_test.arrived(there, 1)
        assert dict(to_headers(sent)).items() <= arrived.headers.items()
        assert arrived.key == "ключ-☃"

    def test_an_event_without_key_aggregate_and_headers_arrives(self, harness: PublisherHarness) -> None:
        there = harness.under_test.new_destination()
        bare = message(there, key=None, aggregate_type=None, aggregate_id=None)
        with harness.publisher() as publisher:
            (outcome,) = publisher.publish([bare])
        assert isinstance(outcome, Confirmed)
        (arrived,) = harness.under_test.arrived(there, 1)
        assert arrived.key is None
        assert not {"aggregateType", "aggregateId"} & arrived.headers.keys()

    def test_the_longest_names_that_the_outbox_takes_arrive(self, harness: PublisherHarness) -> None:
        there = harness.under_test.new_destination()
        long = message(there, key="k" * 255, aggregate_type="t" * 255, aggregate_id="i" * 255, content_type="c" * 255)
        with harness.publisher() as publisher:
            (outcome,) = publisher.publish([long])
        assert isinstance(outcome, Confirmed)
        (arrived,) = harness.under_test.arrived(there, 1)
        assert (arrived.key, arrived.headers["aggregateId"]) == ("k" * 255, "i" * 255)

    def test_an_event_from_before_1970_arrives(self, harness: PublisherHarness) -> None:
        there = harness.under_test.new_destination()
        old = message(there)
        old = old._replace(occurred_at=old.occurred_at.replace(year=1901))
        with harness.publisher() as publisher:
            (outcome,) = publisher.publish([old])
        assert isinstance(outcome, Confirmed)
        (arrived,) = harness.under_test.arrived(there, 1)
        assert arrived.headers["occurredAt"] == "1901-01-02T03:04:05.678901Z"

    def test_one_event_goes_to_two_destinations(self, harness: PublisherHarness) -> None:
        here, there = harness.under_test.new_destination(), harness.under_test.new_destination()
        one = message(here)
        two = one._replace(destination=there.name, routing_key=there.routing_key)
        with harness.publisher() as publisher:
            outcomes = publisher.publish([one, two])
        assert kinds(outcomes) == {"Confirmed": 2}
        assert harness.arrived_ids(here, 1) == harness.arrived_ids(there, 1) == [one.event_id]

    # Positions --------------------------------------------------------------------------------------------------------

    def test_the_confirmed_position_is_where_the_message_stands(
        self, harness: PublisherHarness, capabilities: PublisherCapabilities
    ) -> None:
        needs(capabilities.positions, "positions")
        there = harness.under_test.new_destination()
        sent = messages(there, 100)
        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)
        confirmed = {one.event_id: outcome for one, outcome in zip(sent, outcomes, strict=True)}
        for one in harness.under_test.arrived(there, 100):
            assert confirmed[one.headers["id"]] == Confirmed(one.partition, one.offset)

    # Refusals ---------------------------------------------------------------------------------------------------------

    def test_C004_only_the_refused_messages_of_a_batch_are_refused(
        self, harness: PublisherHarness, missing: Destination
    ) -> None:
        """C004: the outcomes of a batch are per message, never for the whole call."""
        there = harness.under_test.new_destination()
        sent = messages(there, 10)
        for at in (3, 7):
            sent[at] = sent[at]._replace(destination=missing.name, routing_key=missing.routing_key)
        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)
        assert [type(outcome) for outcome in outcomes] == [Rejected if at in (3, 7) else Confirmed for at in range(10)]
        assert same([one for at, one in enumerate(sent) if at not in (3, 7)], harness.under_test.arrived(there, 8))

    def test_a_missing_destination_is_retryable_and_works_once_it_exists(
        self, harness: PublisherHarness, missing: Destination
    ) -> None:
        with harness.publisher() as publisher:
            (refused,) = publisher.publish([message(missing)])
            assert isinstance(refused, Rejected)
            assert not refused.permanent
            assert refused.destination_wide
            assert missing.name in refused.reason
            harness.under_test.create(missing)
            deadline = time.monotonic() + 10  # a cluster may need a moment until all of it knows
            accepted: list[Outcome] = [refused]
            while accepted == [refused] and time.monotonic() < deadline:
                accepted = publisher.publish([message(missing)])
        assert kinds(accepted) == {"Confirmed": 1}

    def test_C060_a_message_that_is_too_large_is_refused_for_good_and_its_neighbours_flow(
        self, harness: PublisherHarness, too_large: int
    ) -> None:
        """C060: an oversized event is neither retried for ever nor in the way of others."""
        there = harness.under_test.new_destination()
        sent = messages(there, 40, keys=40)
        sent[17] = sent[17]._replace(payload=b"x" * too_large)
        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)
            assert kinds(publisher.publish([message(there)])) == {"Confirmed": 1}
        refused = outcomes.pop(17)
        assert isinstance(refused, Rejected)
        assert refused.permanent
        assert kinds(outcomes) == {"Confirmed": 39}
        # Neighbours may come twice: the publisher may have had to send them again, apart from the large one.
        assert set(harness.arrived_ids(there, 40)) >= {one.event_id for one in sent} - {sent[17].event_id}

    def test_a_destination_without_a_name_is_refused(self, harness: PublisherHarness) -> None:
        there = harness.under_test.new_destination()
        with harness.publisher() as publisher:
            outcomes = publisher.publish(
                [message(there), message(there, destination="", routing_key="nobody-has-this")]
            )
        assert isinstance(outcomes[0], Confirmed)
        assert isinstance(outcomes[1], Rejected)
        assert outcomes[1].permanent or outcomes[1].route_wide  # RabbitMQ: a queue that somebody may make

    # Life -------------------------------------------------------------------------------------------------------------

    def test_two_publishers_do_not_know_of_each_other(self, harness: PublisherHarness) -> None:
        there = harness.under_test.new_destination()
        with harness.publisher() as one:
            with harness.publisher() as other:
                assert kinds(other.publish([message(there)])) == {"Confirmed": 1}
            assert kinds(one.publish([message(there)])) == {"Confirmed": 1}

    def test_closing_twice_or_before_opening_is_no_error(self, harness: PublisherHarness) -> None:
        publisher = harness.under_test.publisher()
        publisher.close()
        publisher = harness.under_test.publisher()
        publisher.open()
        publisher.close()
        publisher.close()
