"""The rate limit for repeated log messages."""

from __future__ import annotations

import logging
from weakref import WeakSet

import pytest

from pillarbox.brokers.publishing import Rejected
from pillarbox.support.text.logs import LOG_REPEAT_INTERVAL, MAX_LOG_SUBJECTS, LogRateLimiter
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.relay.in_memory import make_relay, message, running


def test_repeated_message_is_logged_once_a_minute_with_the_suppressed_count() -> None:
    limiter = LogRateLimiter()
    assert [limiter.allow("x", float(now)) for now in (0, 1, 2, 3)] == [0, None, None, None]
    assert limiter.allow("y", 3.0) == 0, "a different subject must be logged immediately"
    assert limiter.allow("x", LOG_REPEAT_INTERVAL) == 3
    assert limiter.allow("x", 2 * LOG_REPEAT_INTERVAL) == 0


def test_rate_limiter_tracks_a_bounded_number_of_subjects() -> None:
    class Subject:
        pass

    limiter = LogRateLimiter()
    in_memory = WeakSet[Subject]()
    for _ in range(3 * MAX_LOG_SUBJECTS):
        subject = Subject()
        in_memory.add(subject)
        assert limiter.allow(subject, 1.0) == 0
    assert len(in_memory) <= MAX_LOG_SUBJECTS


def test_missing_exchange_is_logged_once_and_not_for_each_event(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "pillarbox.relay")
    outbox = MemoryOutbox()
    outbox.add([message(f"k{number}", number) for number in range(20)] + [message("other", 99, "payments")])
    publisher = MemoryPublisher(lambda rejected: Rejected(f"no exchange {rejected.destination!r}"))
    with running(relay := make_relay(outbox, publisher)):
        wait_until(lambda: relay.stats.retried >= 21)
    lines = [record.getMessage() for record in caplog.records if ": retrying, " in record.getMessage()]
    assert sorted(line.split(" for ")[1].split(":")[0] for line in lines) == ["'orders'", "'payments'"]
