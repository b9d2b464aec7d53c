"""An unexpected exception ends no background thread. While one keeps failing, the consumer is not ready."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy.exc import InvalidRequestError

from pillarbox import Consumer, Received
from pillarbox.core.consumer.handlers.handler_timeout import ThreadInterrupter
from pillarbox.core.consumer.threads import heartbeat
from pillarbox.core.inbox.sql.claims import Claimant
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing
from services.waiting import wait_until
from tests.support.consumer.deployments import open_harness


@pytest.fixture
def harness(request: pytest.FixtureRequest, postgres_url: str) -> Iterator[ConsumerHarness]:
    with open_harness(request, postgres_url, "database", is_async=False) as opened:
        yield opened


@contextmanager
def failing(owner: object, name: str) -> Iterator[None]:
    def fail(*_: Any, **__: Any) -> None:
        raise InvalidRequestError("injected")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, fail)
        yield


def wait_until_unready(consumer: Consumer, thread: str) -> None:
    problem = f"the thread {thread} keeps failing with InvalidRequestError; see the log"
    wait_until(lambda: problem in consumer.health().errors, what=lambda: str(consumer.health()))
    assert not consumer.health().ready


@pytest.mark.parametrize(("owner", "name"), [(heartbeat.Sampler, "sample"), (heartbeat, "find_holds_and_pauses")])
def test_the_heartbeat_continues_after_an_exception(
    harness: ConsumerHarness, owner: object, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeat, "_SAMPLE_SECONDS", 0.05)
    monkeypatch.setattr(heartbeat, "WATCH_SECONDS", 0.2)
    consumer = harness.consumer()
    consumer.on("thing.happened")(lambda event: None)
    with consumer.start():
        with failing(owner, name):
            wait_until_unready(consumer, "pillarbox-consumer-heartbeat")
        wait_until(lambda: consumer.health().ready)


def test_claims_are_renewed_again_after_an_exception(
    harness: ConsumerHarness, caplog: pytest.LogCaptureFixture
) -> None:
    may_finish = threading.Event()
    consumer = harness.consumer(lease=2)
    consumer.on("thing.happened")(lambda event: may_finish.wait(60))
    with consumer.start():
        with failing(Claimant, "renew"):
            harness.send(harness.message())
            wait_until_unready(consumer, f"pillarbox-leases-{consumer.name}")
            lease_end = harness.hold_due_at(consumer)

        wait_until(lambda: harness.hold_due_at(consumer) != lease_end, interval=0.1)
        wait_until(lambda: consumer.health().ready)
        may_finish.set()

    assert caplog.text.count("has failed, and will try again") == 1


def test_a_handler_is_still_interrupted_after_an_exception_in_the_watchdog(harness: ConsumerHarness) -> None:
    has_ended = threading.Event()
    consumer = harness.consumer(handler_timeout=0.2)

    @consumer.on("thing.happened")
    def handle(event: Received[Thing]) -> None:
        try:
            wait_until(has_ended.is_set, 60)
        finally:
            has_ended.set()

    with consumer.start():
        with failing(ThreadInterrupter, "format_stack"):
            harness.send(harness.message())
            wait_until_unready(consumer, f"pillarbox-handler-timeout-{consumer.name}")

        wait_until(has_ended.is_set)
        wait_until(lambda: consumer.health().ready)

    assert consumer.stats.timeouts == 1
