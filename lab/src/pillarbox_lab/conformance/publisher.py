"""The conformance suite for publishing to a broker.

It checks that a publisher returns an accurate outcome for each message, that every confirmed message arrives unchanged,
that messages with the same key stay in order, and that the publisher recovers from outages.

Subclass `PublisherConformance` in a test module and define one fixture:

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
    Arrived,
    PublisherHarness,
    PublisherUnderTest,
    arrived_exactly_once,
    count_outcomes,
    message,
    messages,
    require_capability,
)
from pillarbox_lab.conformance.publisher_order import PublisherOrderConformance
from pillarbox_lab.conformance.publisher_outages import PublisherOutageConformance

__all__ = ["Arrived", "PublisherConformance", "PublisherUnderTest"]


class PublisherConformance(PublisherOrderConformance, PublisherOutageConformance):
    """All publisher tests. A test is skipped if it needs a capability that the publisher does not declare."""

    @pytest.fixture
    def capabilities(self, under_test: PublisherUnderTest) -> PublisherCapabilities:
        return under_test.publisher().capabilities

    # Message contents

    def test_confirmed_messages_arrive_exactly_once(self, harness: PublisherHarness) -> None:
        destination = harness.under_test.new_destination()
        sent = messages(destination, 50)
        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)
        assert count_outcomes(outcomes) == {"Confirmed": 50}
        assert arrived_exactly_once(sent, harness.under_test.arrived(destination, 50))

    @pytest.mark.parametrize(
        "payload",
        [b"", b"\0", b"null", bytes(range(256)) * 3, "ünï-☃-😀".encode(), b"x" * 900_000],
        ids=["empty", "NUL", "null", "all-bytes", "unicode", "900-kB"],
    )
    def test_a_payload_arrives_byte_for_byte(self, harness: PublisherHarness, payload: bytes) -> None:
        destination = harness.under_test.new_destination()
        with harness.publisher() as publisher:
            (outcome,) = publisher.publish([message(destination, payload=payload)])
        assert isinstance(outcome, Confirmed)
        assert [arrived.body for arrived in harness.under_test.arrived(destination, 1)] == [payload]

    def test_the_headers_and_the_key_arrive(
        self, harness: PublisherHarness, capabilities: PublisherCapabilities
    ) -> None:
        require_capability(capabilities.headers, "headers")
        destination = harness.under_test.new_destination()
        sent = message(destination, headers='{"trace":"ünï-☃","empty":"","x-long":"%s"}' % ("y" * 4_000), key="ключ-☃")
        with harness.publisher() as publisher:
            publisher.publish([sent])
        (arrived,) = harness.under_test.arrived(destination, 1)
        assert dict(to_headers(sent)).items() <= arrived.headers.items()
        assert arrived.key == "ключ-☃"

    def test_an_event_without_key_aggregate_and_headers_arrives(self, harness: PublisherHarness) -> None:
        destination = harness.under_test.new_destination()
        bare = message(destination, key=None, aggregate_type=None, aggregate_id=None)
        with harness.publisher() as publisher:
            (outcome,) = publisher.publish([bare])
        assert isinstance(outcome, Confirmed)
        (arrived,) = harness.under_test.arrived(destination, 1)
        assert arrived.key is None
        assert not {"aggregateType", "aggregateId"} & arrived.headers.keys()

    def test_fields_of_the_maximum_length_arrive(self, harness: PublisherHarness) -> None:
        destination = harness.under_test.new_destination()
        long = message(
            destination, key="k" * 255, aggregate_type="t" * 255, aggregate_id="i" * 255, content_type="c" * 255
        )
        with harness.publisher() as publisher:
            (outcome,) = publisher.publish([long])

        assert isinstance(outcome, Confirmed)
        (arrived,) = harness.under_test.arrived(destination, 1)
        assert (arrived.key, arrived.headers["aggregateId"]) == ("k" * 255, "i" * 255)

    def test_an_event_from_before_1970_arrives(self, harness: PublisherHarness) -> None:
        destination = harness.under_test.new_destination()
        old = message(destination)
        old = old._replace(occurred_at=old.occurred_at.replace(year=1901))
        with harness.publisher() as publisher:
            (outcome,) = publisher.publish([old])
        assert isinstance(outcome, Confirmed)
        (arrived,) = harness.under_test.arrived(destination, 1)
        assert arrived.headers["occurredAt"] == "1901-01-02T03:04:05.678901Z"

    def test_event_can_be_published_to_two_destinations(self, harness: PublisherHarness) -> None:
        other_destination = harness.under_test.new_destination()
        destination = harness.under_test.new_destination()
        first = message(other_destination)
        second = first._replace(destination=destination.name, routing_key=destination.routing_key)
        with harness.publisher() as publisher:
            outcomes = publisher.publish([first, second])
        assert count_outcomes(outcomes) == {"Confirmed": 2}
        assert harness.arrived_ids(other_destination, 1) == harness.arrived_ids(destination, 1) == [first.event_id]

    # Positions

    def test_confirmed_position_matches_the_position_in_the_broker(
        self, harness: PublisherHarness, capabilities: PublisherCapabilities
    ) -> None:
        require_capability(capabilities.positions, "positions")
        destination = harness.under_test.new_destination()
        sent = messages(destination, 100)
        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)
        outcome_by_id = {item.event_id: outcome for item, outcome in zip(sent, outcomes, strict=True)}
        for arrived in harness.under_test.arrived(destination, 100):
            assert outcome_by_id[arrived.headers["id"]] == Confirmed(arrived.partition, arrived.offset)

    # Rejections

    def test_rejected_message_does_not_fail_the_rest_of_its_batch(
        self, harness: PublisherHarness, missing: Destination
    ) -> None:
        """Each message has its own outcome. There is no outcome for the call as a whole."""
        destination = harness.under_test.new_destination()
        sent = messages(destination, 10)
        for index in (3, 7):
            sent[index] = sent[index]._replace(destination=missing.name, routing_key=missing.routing_key)

        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)

        assert [type(outcome) for outcome in outcomes] == [
            Rejected if index in (3, 7) else Confirmed for index in range(10)
        ]
        assert arrived_exactly_once(
            [item for index, item in enumerate(sent) if index not in (3, 7)], harness.under_test.arrived(destination, 8)
        )

    def test_a_missing_destination_is_retryable_and_works_once_it_exists(
        self, harness: PublisherHarness, missing: Destination
    ) -> None:
        with harness.publisher() as publisher:
            (rejected,) = publisher.publish([message(missing)])
            assert isinstance(rejected, Rejected)
            assert (rejected.scope, rejected.certain) == ("destination", True)
            assert missing.name in rejected.reason
            harness.under_test.create(missing)
            deadline = time.monotonic() + 10  # a new destination takes a moment to reach every node
            outcomes: list[Outcome] = [rejected]
            while outcomes == [rejected] and time.monotonic() < deadline:
                outcomes = publisher.publish([message(missing)])

        assert count_outcomes(outcomes) == {"Confirmed": 1}

    def test_oversized_message_is_rejected_permanently_and_the_others_are_confirmed(
        self, harness: PublisherHarness, too_large: int
    ) -> None:
        """An oversized event must not be retried forever, and must not block events of other keys."""
        destination = harness.under_test.new_destination()
        sent = messages(destination, 40, keys=40)
        sent[17] = sent[17]._replace(payload=b"x" * too_large)
        with harness.publisher() as publisher:
            outcomes = publisher.publish(sent)
            assert count_outcomes(publisher.publish([message(destination)])) == {"Confirmed": 1}

        rejected = outcomes.pop(17)
        assert isinstance(rejected, Rejected)
        assert (rejected.scope, rejected.certain) == ("event", True)
        assert count_outcomes(outcomes) == {"Confirmed": 39}
        # After the rejection, the publisher may have resent the other messages, so they can arrive more than once.
        assert set(harness.arrived_ids(destination, 40)) >= {item.event_id for item in sent} - {sent[17].event_id}

    def test_empty_destination_name_is_rejected(self, harness: PublisherHarness) -> None:
        destination = harness.under_test.new_destination()
        with harness.publisher() as publisher:
            outcomes = publisher.publish(
                [message(destination), message(destination, destination="", routing_key="nobody-has-this")]
            )

        assert isinstance(outcomes[0], Confirmed)
        assert isinstance(outcomes[1], Rejected)
        # On RabbitMQ, "" is the default exchange, which routes to the queue that the routing key names. That queue
        # could be created later, so the rejection applies to the route and is not permanent.
        assert outcomes[1].scope == "route" or (outcomes[1].scope, outcomes[1].certain) == ("event", True), (
            f"The outcome for an empty destination name is {outcomes[1]!r}. Nobody can create that destination,"
            ' so return Rejected(reason, scope="event", certain=True).'
        )

    # Opening and closing

    def test_closing_a_publisher_does_not_affect_another(self, harness: PublisherHarness) -> None:
        destination = harness.under_test.new_destination()
        with harness.publisher() as publisher:
            with harness.publisher() as other:
                assert count_outcomes(other.publish([message(destination)])) == {"Confirmed": 1}
            assert count_outcomes(publisher.publish([message(destination)])) == {"Confirmed": 1}

    def test_closing_twice_or_before_opening_is_allowed(self, harness: PublisherHarness) -> None:
        publisher = harness.under_test.publisher()
        publisher.close()
        publisher = harness.under_test.publisher()
        publisher.open()
        publisher.close()
        publisher.close()
