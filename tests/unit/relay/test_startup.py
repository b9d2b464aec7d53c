"""A relay that was told to end waits for an absent broker as long as it may; what repeats is said once a minute."""

from __future__ import annotations

import logging
import threading

import pytest

from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.brokers.publishing import Rejected
from pillarbox.errors import BrokerUnavailableError
from pillarbox.relay import Relay
from pillarbox.relay.loop import RelayLoop
from pillarbox.relay.settling import LOG_REPEAT_INTERVAL, MAX_LOG_SUBJECTS, LogRateLimiter
from pillarbox_lab.memory_store.outbox import MemoryOutbox
from pillarbox_lab.memory_store.store import MemoryStore
from tests.unit.relay.test_relay import message, messages, running, settings
from tests.unit.relay.test_relay import relay as relay_on
from tests.waiting import wait_until


def draining(publisher: MemoryPublisher) -> Relay:
    outbox = MemoryOutbox()
    outbox.add(messages(3, 1))
    return RelayLoop(MemoryStore(outbox, relay_id="a", lease=3.0), publisher, settings())


def test_a_drain_without_its_broker_ends_with_an_error_when_its_patience_is_over() -> None:
    publisher = MemoryPublisher()
    publisher.down = True
    relay = draining(publisher)
    with pytest.raises(BrokerUnavailableError, match=r"unreachable for 0 s\. The remaining events stay in the outbox"):
        relay.run(until_empty=True, broker_timeout=0.3)
    assert relay.stats.outages == 1
    assert relay.stats.dead == 0


def test_a_broker_that_comes_back_in_time_is_all_that_is_needed() -> None:
    publisher = MemoryPublisher()
    publisher.down = True
    relay = draining(publisher)
    back = threading.Timer(0.2, lambda: setattr(publisher, "down", False))
    back.start()
    relay.run(until_empty=True, broker_timeout=20)
    back.join()
    assert len(publisher.arrived) == 3


def test_what_repeats_is_said_once_a_minute_with_the_number_of_what_was_not_said() -> None:
    repeats = LogRateLimiter()
    assert [repeats.allow("x", float(now)) for now in (0, 1, 2, 3)] == [0, None, None, None]
    assert repeats.allow("y", 3.0) == 0, "another thing is said at once"
    assert repeats.allow("x", LOG_REPEAT_INTERVAL) == 3
    assert repeats.allow("x", 2 * LOG_REPEAT_INTERVAL) == 0


def test_as_many_different_things_as_there_may_be_cost_no_more_memory() -> None:
    repeats = LogRateLimiter()
    for number in range(3 * MAX_LOG_SUBJECTS):
        assert repeats.allow(number, 1.0) == 0
    assert len(repeats._subjects) <= MAX_LOG_SUBJECTS


def test_a_missing_exchange_is_one_line_and_not_one_for_each_event(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "pillarbox.relay")
    outbox = MemoryOutbox()
    outbox.add([message(f"k{number}", number) for number in range(20)] + [message("other", 99, "payments")])
    publisher = MemoryPublisher(lambda one: Rejected(f"no exchange {one.destination!r}", permanent=False))
    with running(working := relay_on(outbox, publisher)):
        wait_until(lambda: working.stats.retried >= 21)
    said = [one.getMessage() for one in caplog.records if ": RETRY, " in one.getMessage()]
    assert sorted(one.split(" for ")[1].split(":")[0] for one in said) == ["'orders'", "'payments'"]
