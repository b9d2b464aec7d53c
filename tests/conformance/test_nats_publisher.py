"""Runs the publisher conformance suite against NATS JetStream."""

import sys
from contextlib import closing
from datetime import UTC, datetime

from pillarbox.brokers.publishing import Confirmed
from pillarbox.events.message import Message
from pillarbox_lab.conformance.publisher import PublisherConformance
from tests.support.brokers.nats_publishing import Nats, NatsBroker


class TestNats(NatsBroker, PublisherConformance):
    def test_publisher_releases_a_batch_as_soon_as_it_is_confirmed(self, under_test: Nats) -> None:
        subject, now = under_test.new_destination().name, datetime.now(UTC)
        messages = [Message(f"e{n}", "t", 1, None, None, "k", now, None, "c", b"1", subject, None) for n in range(3)]
        before = sys.getrefcount(messages[0])

        with closing(under_test.publisher()) as publisher:
            assert all(isinstance(publisher.publish([message])[0], Confirmed) for message in messages)
            after = sys.getrefcount(messages[0])

        assert after == before
