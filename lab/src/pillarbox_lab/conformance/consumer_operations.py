"""Conformance tests for what operators need from an adapter: readiness, lag, and inbox pruning."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from urllib.parse import urlsplit

import pytest
from sqlalchemy import Engine

from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.db.schema import inbox_event
from pillarbox_lab.conformance.consumer_harness import WAIT, BrokerUnderTest, ConsumerHarness
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch
from pillarbox_lab.proxy import FaultProxy


class OperationsConformance:
    """Requires the `under_test` and `database` fixtures."""

    @pytest.fixture
    def harness(self, under_test: BrokerUnderTest, database: Engine) -> ConsumerHarness:
        return ConsumerHarness(under_test, database)

    @pytest.fixture
    def proxied_url(self, under_test: BrokerUnderTest) -> Iterator[tuple[FaultProxy, str]]:
        """Provide a proxy, and a URL that uses it. Override this if replacing the host and port is not enough."""
        address = urlsplit(under_test.broker)
        if not address.hostname or not address.port:
            pytest.skip("needs a broker URL with a host and a port")

        with FaultProxy(address.hostname, address.port) as proxy:
            yield proxy, proxy.through(under_test.broker)

    def test_consumer_is_not_ready_during_an_outage_and_continues_afterward(
        self, harness: ConsumerHarness, proxied_url: tuple[FaultProxy, str]
    ) -> None:
        """`Source.poll` must raise BrokerUnavailableError, or the source must set `outage_reason`."""
        proxy, url = proxied_url
        consumer = harness.recording_consumer(broker=url)
        with consumer.start() as running:
            running.wait_until(lambda: consumer.health().ready, WAIT)

            proxy.stop_listening()
            running.wait_until(lambda: not consumer.health().ready, WAIT)
            assert consumer.health().live

            proxy.heal()
            running.wait_until(lambda: consumer.health().ready, WAIT)
            harness.send(harness.message(1))
            # The broker may give the message to the lost connection, and deliver it again only after a timeout.
            running.wait_until(lambda: harness.notes() == ["1"], 3 * WAIT)

    def test_lag_includes_fetched_messages_that_are_not_acknowledged(self, harness: ConsumerHarness) -> None:
        harness.require("unacknowledged")
        read_subscriptions = ResolvedBroker.of(harness.under_test.broker).load("subscriptions")
        group = SourceHarness(harness.under_test)
        group.send(*[group.message(n) for n in range(3)])

        def read_lags() -> list[int]:
            report = read_subscriptions((), [(group.consumer, group.source)], timeout=WAIT)
            own = [found for found in report.subscriptions if found.consumer in (group.consumer, "")]
            return [found.waiting for found in own if found.source == group.source]

        with group.member() as member:
            fetch(member, 2)

            deadline = time.monotonic() + WAIT  # A broker may update its statistics only every few seconds.
            while (lags := read_lags()) != [3]:
                assert time.monotonic() < deadline, f"3 messages are not acknowledged, but the report has {lags}."
                member.poll(0.0, 0)
                time.sleep(0.1)

    def test_old_inbox_record_is_pruned_if_the_broker_has_only_new_messages(
        self, harness: ConsumerHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The adapter needs `topic_reader`, `oldest_message_age` or `subscriptions`."""
        consumer = harness.recording_consumer()
        harness.send(harness.message())
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 1)
        harness.assert_all_acknowledged(consumer)

        applied_at = datetime.now(UTC) - timedelta(days=200)
        with harness.database.begin() as connection:
            record = {"consumer": consumer.name, "event_id": "old", "applied_at": applied_at}
            connection.execute(inbox_event.insert(), record)

        monkeypatch.setenv("PILLARBOX_RETENTION__INTERVAL", "0.1")
        with consumer.start() as running:
            running.wait_until(lambda: harness.inbox_count(consumer) == 1, WAIT)
