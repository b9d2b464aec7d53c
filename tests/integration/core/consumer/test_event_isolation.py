"""Neither the context variables nor the CancelledError of a handler affect other events."""

import asyncio
from contextvars import ContextVar

import pytest
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox_lab.conformance.consumer_harness import Thing
from tests.support.consumer.deployments import (
    on_both_databases,
    on_three_brokers,
    open_harness,
    with_both_kinds_of_workers,
)

user = ContextVar[int | None]("user", default=None)


@pytest.mark.matrix("once")
@on_both_databases
@on_three_brokers
@with_both_kinds_of_workers
def test_context_variables_and_cancellation_stay_with_their_event(
    request: pytest.FixtureRequest, database_url: str, broker: str, is_async: bool
) -> None:
    inherited = set[int | None]()

    def handle(event: Received[Thing]) -> None:
        inherited.add(user.get())
        user.set(event.payload.n)
        if event.payload.n == 0:
            raise asyncio.CancelledError

    def handle_in_transaction(event: Received[Thing], session: Session) -> None:
        handle(event)

    with open_harness(request, database_url, broker, is_async=is_async) as harness:
        consumer = harness.consumer(workers=1, batch=4)
        consumer.on("plain")(handle)
        consumer.on("atomic")(handle_in_transaction)
        for kind in ("plain", "atomic"):
            harness.send(*[harness.message(n, key=f"{kind}{n}", event_type=kind) for n in range(10)])
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 20)
    assert inherited == {None}
    assert (consumer.stats.applied, consumer.stats.dead) == (18, 2)
