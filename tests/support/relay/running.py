"""Helpers that run relays on a real database and check what arrives at the broker."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from pillarbox.brokers.publishing import Publisher
from pillarbox.brokers.tasks.publisher import TaskApplication
from pillarbox.core.relay import RelaySettings
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.relay.sql.wakeup import CommitWatcher
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.events.message import Message
from pillarbox.support.config.retry import RetryPolicy
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.relay.outbox_forms import OutboxForm
from tests.support.relay.process_harness import RelayHarness
from tests.support.relay_intervals import settings_with_intervals

RETRY = RetryPolicy(base=0.05, cap=0.2, max_attempts=50)


def settings(lease: float = 3.0, **overrides: Any) -> RelaySettings:
    """Return relay settings with short intervals, to keep the tests fast."""
    defaults: dict[str, Any] = {
        "broker_timeout": lease / 3, "retry": RETRY, "poll_max": 0.1, "due_interval": 0.05, "probe_interval": 0.2
    }  # fmt: skip
    return settings_with_intervals(lease=lease, **{**defaults, **overrides})


@contextmanager
def running_relay(
    url: str,
    publisher: Publisher | None,
    name: str = "a",
    lease: float = 3.0,
    locks: int = 5,
    applications: Mapping[str, TaskApplication] | None = None,
    form: OutboxForm | None = None,
    **overrides: Any,
) -> Iterator[RelayRunner]:
    """Run a polling relay in a thread for the duration of the block."""
    relay_settings = settings(lease, **overrides)
    engine = create_own_engine(url, timeouts=Timeouts(lock=locks))
    store = SqlStore(engine, relay_id=name, lease=lease)
    relay = RelayRunner(
        store,
        publisher,
        relay_settings,
        journal=store.journal,
        create_watcher=partial(CommitWatcher, engine),
        applications=applications or {},
    )
    if form is not None:
        relay = form.apply(relay)

    with running(relay, name):
        yield relay


@contextmanager
def running(relay: RelayRunner, name: str) -> Iterator[RelayRunner]:
    """Run the relay in a thread, and re-raise its error at the end of the block."""
    raised: list[BaseException] = []

    def run() -> None:
        try:
            relay.run()
        except BaseException as error:  # noqa: BLE001 - raised again by the test
            raised.append(error)

    thread = threading.Thread(target=run, name=f"relay-{name}", daemon=True)
    thread.start()
    try:
        yield relay
    finally:
        relay.stop()
        thread.join(relay.settings.broker_timeout + 30)
    assert not thread.is_alive(), "the relay did not stop"
    if raised:
        raise raised[0]


def find_delivery_problems(harness: RelayHarness, arrived: MemoryPublisher | Sequence[Message]) -> list[str]:
    """Describe all lost events, dead letters and ordering errors."""
    messages = list(arrived.arrived if isinstance(arrived, MemoryPublisher) else arrived)
    return lost_or_dead(harness, messages) + out_of_order(harness, messages)


def lost_or_dead(harness: RelayHarness, messages: Sequence[Message]) -> list[str]:
    """Describe the events that did not arrive, have no receipt, or are dead letters."""
    arrived_ids = {message.event_id for message in messages}
    rows = harness.rows(
        "SELECT e.event_id, e.id, r.id FROM pillarbox_event e LEFT JOIN pillarbox_receipt r ON r.id = e.id"
        " ORDER BY e.id"
    )
    lost = [
        f"lost: {row_id}, receipt {receipt}"
        for event, row_id, receipt in rows
        if event not in arrived_ids or not receipt
    ]
    return lost + [
        f"dead: {row}" for row in harness.rows("SELECT id, error FROM pillarbox_parked WHERE state = 'DEAD'")
    ]


def out_of_order(harness: RelayHarness, messages: Sequence[Message]) -> list[str]:
    """Describe the keys whose events did not first arrive in the order of their row IDs."""
    row_ids = dict(harness.rows("SELECT event_id, id FROM pillarbox_event"))
    first: dict[str | None, dict[int, None]] = defaultdict(dict)
    for message in messages:
        first[message.key].setdefault(row_ids[message.event_id])
    first.pop(None, None)
    return [f"out of order, {key}: {[*ids]}" for key, ids in first.items() if [*ids] != sorted(ids)]
