"""The next step for each event of a batch, depending on the results of its transactions."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

from pillarbox import Received
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.handlers.registry import make_handler
from pillarbox.core.consumer.parking.poison_detection import PoisonDetector
from pillarbox.core.consumer.reporting.error_reporting import DatabaseOutage
from pillarbox.core.consumer.running.processor import Processor
from pillarbox.core.consumer.scheduling.jobs import Done, NotAttempted, Park, Postpone, WaitForDatabase
from pillarbox.core.consumer.scheduling.key_order import Scheduler
from pillarbox.core.consumer.transactions.inbox_transaction import Applied, DatabaseFailure, Failed
from pillarbox.errors import UnknownTaskError
from pillarbox.events.message import ID, OCCURRED_AT, TYPE
from tests.support.consumer.queue_harness import create_context

HEADERS = {TYPE: "plain", OCCURRED_AT: "2026-01-01T00:00:00Z"}
OUTAGE = DatabaseFailure(ConnectionError("The server is restarting."))


def handle(event: Received[Any]) -> None: ...


def process(*transaction_results: object, bodies: Sequence[bytes] = (b"{}", b"{}")) -> list[type]:
    """Process a batch of events without keys, and return the types of their next steps."""
    context, scheduler, results = create_context(), Scheduler(100, 1 << 20), iter(transaction_results)
    context.handlers.add(make_handler("plain", handle, {}))
    context.instruments = SimpleNamespace(observe=lambda *_: next(results))
    context.unknown_types = SimpleNamespace(choose_outcome=lambda *_: Postpone(1.0))
    outage, poison_detector = (
        DatabaseOutage("stock", context.clock.monotonic),
        PoisonDetector(context, crash_loop=False),
    )
    processor = Processor(context, outage, poison_detector, is_closed=lambda: False)
    jobs = [
        scheduler.create_job(IncomingMessage("orders", {**HEADERS, ID: f"e-{number}"}, body, None, number, False))
        for number, body in enumerate(bodies)
    ]
    for job in jobs:
        scheduler.add(job)
    return [type(step) for _, step in processor.process(jobs, inbox=None)]


def test_batch_is_not_split_during_an_outage() -> None:
    assert process(OUTAGE) == [WaitForDatabase, NotAttempted]


def test_outage_ends_the_separate_attempts_of_a_failed_batch() -> None:
    assert process(Failed(ValueError()), OUTAGE) == [WaitForDatabase, NotAttempted]


def test_steps_stay_in_order_if_a_later_event_cannot_be_decoded() -> None:
    assert process({0: Applied()}, bodies=[b"{}", b"not JSON"]) == [Done, Park]


def test_unknown_task_follows_the_rule_for_unknown_types_instead_of_failing() -> None:
    assert process(Failed(UnknownTaskError("send_mail")), bodies=[b"{}"]) == [Postpone]
