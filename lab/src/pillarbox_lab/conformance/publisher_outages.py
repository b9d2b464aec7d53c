"""Conformance tests for a publisher whose broker is unreachable or frozen. `PublisherConformance` includes them.

The tests put a `FaultProxy` between the publisher and `PublisherUnderTest.url`. Override the fixture ``proxied`` if
replacing the URL's host and port is not enough to send the publisher through the proxy.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import closing, suppress
from typing import Final, NamedTuple, TypeVar
from urllib.parse import urlsplit

import pytest

from pillarbox.brokers.publishing import Confirmed, Outcome, Publisher, Rejected, Unavailable, Unknown
from pillarbox.errors import BrokerError
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox_lab.brokers import make_publisher
from pillarbox_lab.conformance.publisher_harness import Arrived, PublisherUnderTest, message
from pillarbox_lab.conformance.publisher_order import assert_delivered_in_order, confirmed_ids
from pillarbox_lab.proxy import FaultProxy

T = TypeVar("T")

_LONGER_THAN_THE_TEST: Final = 600.0
"""A publish timeout, in seconds, for tests which prove that a call does not wait for the timeout."""

_PART_OF_A_BATCH: Final = 100_000
"""A number of bytes that is less than half of `_large_batch`, even if the publisher compresses it."""


class Proxied(NamedTuple):
    """A broker behind a fault proxy.

    Attributes:
        under_test: Creates destinations and reads messages back. It must not use the proxy.
        proxy: The proxy in front of the broker.
        publisher: Takes a publish timeout in seconds, and returns an unopened publisher that uses the proxy.
    """

    under_test: PublisherUnderTest
    proxy: FaultProxy
    publisher: Callable[[float], Publisher]


class PublisherOutageConformance:
    """Checks that a publisher reports an outage accurately and in time, keeps the order, and recovers afterward.

    Attributes:
        outage_timeout: The publish timeout in seconds, in the tests that wait until it has passed.
        grace_period: How many seconds a call may take beyond its timeout. This allows for a busy machine.
    """

    outage_timeout = 2.0
    grace_period = 20.0

    @pytest.fixture
    def proxied(self, under_test: PublisherUnderTest) -> Iterator[Proxied]:
        if under_test.url is None:
            pytest.skip("needs a network connection to the broker")
        address = urlsplit(under_test.url)
        assert address.hostname, "The broker URL needs a host."
        assert address.port, "The broker URL needs a port."
        with FaultProxy(address.hostname, address.port) as proxy:
            url = proxy.through(under_test.url)
            yield Proxied(under_test, proxy, lambda timeout: make_publisher(url, timeout=timeout))

    def test_publisher_that_starts_during_an_outage_recovers_without_being_opened_again(self, proxied: Proxied) -> None:
        destination = proxied.under_test.new_destination()
        sent = _large_batch(destination)
        proxied.proxy.stop_listening()
        with closing(proxied.publisher(self.outage_timeout)) as publisher:
            self._open(publisher)
            outcomes = self._publish(publisher, sent)
            assert any(isinstance(outcome, Unavailable) for outcome in outcomes), outcomes
            self._check_recovery(proxied, publisher, destination, sent, outcomes)

    def test_outage_is_reported_without_waiting_for_the_timeout_if_nothing_listens(self, proxied: Proxied) -> None:
        destination = proxied.under_test.new_destination()
        sent = _large_batch(destination)
        with closing(proxied.publisher(_LONGER_THAN_THE_TEST)) as publisher:
            first = self._connect(publisher, destination)
            proxied.proxy.stop_listening()
            outcomes = self._publish(publisher, sent)
            _assert_outage_is_reported(outcomes)
            self._check_recovery(proxied, publisher, destination, [first, *sent], [Confirmed(), *outcomes])

    @pytest.mark.parametrize("direction", ["request", "response"])
    def test_connection_cut_during_a_batch_neither_loses_nor_reorders(self, proxied: Proxied, direction: str) -> None:
        """The publisher may either report the failure, or reconnect and finish the batch."""
        destination = proxied.under_test.new_destination()
        sent = _large_batch(destination)
        with closing(proxied.publisher(self.grace_period / 2)) as publisher:
            first = self._connect(publisher, destination)
            if direction == "request":
                proxied.proxy.cut_after(_PART_OF_A_BATCH)
            else:
                proxied.proxy.cut_after(5, responses=True)
            outcomes = self._publish(publisher, sent)
            self._check_recovery(proxied, publisher, destination, [first, *sent], [Confirmed(), *outcomes])

    def test_publish_returns_after_its_timeout_if_the_broker_freezes_during_a_batch(self, proxied: Proxied) -> None:
        destination = proxied.under_test.new_destination()
        sent = _large_batch(destination)
        with closing(proxied.publisher(self.outage_timeout)) as publisher:
            first = self._connect(publisher, destination)
            proxied.proxy.freeze_after(_PART_OF_A_BATCH)
            outcomes = self._publish(publisher, sent)
            assert len(confirmed_ids(sent, outcomes)) < len(sent), "Messages that never arrived were confirmed."
            self._check_recovery(proxied, publisher, destination, [first, *sent], [Confirmed(), *outcomes])

    def test_message_that_arrives_without_an_acknowledgement_is_unknown(self, proxied: Proxied) -> None:
        destination = proxied.under_test.new_destination()
        sent = _large_batch(destination)
        with closing(proxied.publisher(self.outage_timeout)) as publisher:
            first = self._connect(publisher, destination)
            proxied.proxy.drop_responses()
            outcomes = self._publish(publisher, sent)
            _assert_outage_is_reported(outcomes)
            arrived = self._check_recovery(proxied, publisher, destination, [first, *sent], [Confirmed(), *outcomes])

        arrived_ids = {item.headers["id"] for item in arrived}
        for item, outcome in zip(sent, outcomes, strict=True):
            assert item.event_id not in arrived_ids or isinstance(outcome, Unknown), f"It arrived, but is {outcome}."

    def test_closing_does_not_wait_for_a_frozen_broker(self, proxied: Proxied) -> None:
        publisher = proxied.publisher(_LONGER_THAN_THE_TEST)
        self._connect(publisher, proxied.under_test.new_destination())
        proxied.proxy.freeze()
        self._call(publisher.close)

    # Helpers

    def _call(self, function: Callable[[], T]) -> T:
        """Return the function's result. Fail if it raises an exception or does not return in time."""
        future: Future[T] = Future()

        def run() -> None:
            try:
                future.set_result(function())
            except Exception as error:  # noqa: BLE001 - The test's thread reports it.
                future.set_exception(error)

        threading.Thread(target=run, daemon=True).start()
        assert wait([future], self.outage_timeout + self.grace_period).done, "The call did not return in time."
        if (error := future.exception()) is not None:
            raise AssertionError(f"An outage must not raise {error!r}.") from error

        return future.result()

    def _open(self, publisher: Publisher) -> None:
        def open_like_a_relay() -> None:
            with suppress(BrokerError):
                publisher.open()

        self._call(open_like_a_relay)

    def _connect(self, publisher: Publisher, destination: Destination) -> Message:
        """Publish one message, so that the publisher has a working connection. Return the message."""
        first = message(destination, key="first")
        self._open(publisher)
        self._publish_until_confirmed(publisher, [first])
        return first

    def _publish(self, publisher: Publisher, sent: Sequence[Message]) -> list[Outcome]:
        """Publish once, and check that no outcome counts towards an event's retry limit."""
        outcomes = self._call(lambda: publisher.publish(sent))
        assert len(outcomes) == len(sent)
        for outcome in outcomes:
            counts = isinstance(outcome, Rejected) or (isinstance(outcome, Unknown) and outcome.scope == "event")
            assert not counts, f"An outage must not count as an attempt: {outcome}"
        return outcomes

    def _publish_until_confirmed(self, publisher: Publisher, unconfirmed: Sequence[Message]) -> None:
        deadline = time.monotonic() + 2 * self.grace_period
        while unconfirmed:
            outcomes = self._call(lambda batch=unconfirmed: publisher.publish(batch))  # type: ignore[misc]
            if unconfirmed := _unconfirmed(unconfirmed, outcomes):
                assert time.monotonic() < deadline, f"The publisher did not recover: {set(outcomes)}"
                time.sleep(0.02)

    def _check_recovery(
        self,
        proxied: Proxied,
        publisher: Publisher,
        destination: Destination,
        sent: Sequence[Message],
        outcomes: Sequence[Outcome],
    ) -> list[Arrived]:
        """End the outage, resend like a relay, and check the order. Return what had arrived during the outage."""
        confirmed = confirmed_ids(sent, outcomes)
        arrived = proxied.under_test.arrived(destination, len(confirmed))
        arrived_ids = {item.headers["id"] for item in arrived}
        assert confirmed <= arrived_ids, "Messages that never arrived were confirmed."
        proxied.proxy.heal()
        last = message(destination, key="last")  # This tests the recovery even if all other messages were confirmed.
        self._publish_until_confirmed(publisher, [*_unconfirmed(sent, outcomes), last])
        # The first call may have consumed the messages that it returned. Duplicates do not matter.
        arrived_later = proxied.under_test.arrived(destination, len(sent) + 1 - len(arrived_ids))
        assert_delivered_in_order([*sent, last], arrived + arrived_later)
        return arrived


def _large_batch(destination: Destination) -> list[Message]:
    """Build three messages for each of 20 keys. Their payloads are 480 kB of random hexadecimal digits in total."""
    return [message(destination, key=f"k-{n % 20}", payload=os.urandom(4_000).hex().encode()) for n in range(60)]


def _unconfirmed(sent: Sequence[Message], outcomes: Sequence[Outcome]) -> list[Message]:
    return [item for item, outcome in zip(sent, outcomes, strict=True) if not isinstance(outcome, Confirmed)]


def _assert_outage_is_reported(outcomes: Sequence[Outcome]) -> None:
    assert not any(isinstance(outcome, Confirmed) for outcome in outcomes), "The broker acknowledged nothing."
    assert any(isinstance(outcome, Unavailable | Unknown) for outcome in outcomes), "No outcome reports the outage."
