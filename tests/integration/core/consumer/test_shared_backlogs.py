"""A shared backlog does not stop a consumer's other events. Each `Consumer` object here represents one process."""

import threading
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import msgspec
import pytest
from sqlalchemy import select, update
from sqlalchemy.orm import Session

from pillarbox import Consumer, Received
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.core.consumer.state.lifecycle import RunningConsumer
from pillarbox.core.consumer.state.monitoring import LoopState
from pillarbox.core.consumer.threads import heartbeat
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.dialects import dialect_of
from pillarbox.db.schema import inbox_consumer, inbox_hold
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing
from services.waiting import wait_until
from tests.support.consumer.deployments import on_both_databases, open_harness
from tests.support.consumer.queue_harness import create_context
from tests.support.deadlines import FOREVER
from tests.support.plugins.services_fixtures import MakeTopic

pytestmark = [on_both_databases, pytest.mark.matrix("each_case")]


@pytest.fixture(autouse=True)
def frequent_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeats, "INTERVAL_SECONDS", 0.5)
    monkeypatch.setattr(heartbeat, "WATCH_SECONDS", 0.5)


@pytest.fixture
def harness(request: pytest.FixtureRequest, database_url: str) -> Iterator[ConsumerHarness]:
    with open_harness(request, database_url, getattr(request, "param", "rabbitmq"), is_async=False) as harness:
        yield harness


def start(consumer: Consumer, **changes: Any) -> RunningConsumer:
    """Run a consumer as `pillarbox consume` does. With `Consumer.start`, it would count as a web process."""
    runtime = runtime_of(consumer)
    config = replace(runtime.load_config(), **changes)
    run = partial(runtime.run, config, retry_on_start=False)
    return RunningConsumer(
        consumer.name, run, runtime.stop_flag, consumer.stats, shutdown_timeout=WAIT, start_timeout=WAIT
    )


@pytest.mark.long
@pytest.mark.kafka
@pytest.mark.parametrize("harness", ["kafka"], indirect=True)
def test_backlog_of_one_topic_does_not_stop_the_process_with_another_topic(
    harness: ConsumerHarness, make_topic: MakeTopic
) -> None:
    imports = make_topic(1)
    orders = make_topic(1)
    readers: dict[str | None, Consumer] = {}
    importers: set[Consumer] = set()
    imports_may_end = threading.Event()

    def create_process(name: str | None = None) -> Consumer:
        consumer = harness.recording_consumer(name, sources=[imports, orders], workers=3)

        @consumer.on("probe")
        def record_reader(event: Received[Thing], session: Session) -> None:
            readers[event.key] = consumer

        @consumer.on("import")
        def run_import(event: Received[Thing], session: Session) -> None:
            importers.add(consumer)
            imports_may_end.wait(FOREVER)

        return consumer

    def each_process_reads_one_topic() -> bool:
        harness.send(*(harness.message(event_type="probe", key=name, destination=name) for name in (imports, orders)))
        return len(set(readers.values())) == 2

    first = create_process()
    with start(first), start(create_process(first.name)):
        try:
            wait_until(each_process_reads_one_topic, WAIT, interval=0.5)
            harness.send(*(harness.message(event_type="import", key=f"i{n}", destination=imports) for n in range(30)))
            wait_until(lambda: len(importers) == 2, WAIT)

            harness.send(*(harness.message(key=f"o{n}", destination=orders) for n in range(100)))
            wait_until(lambda: len(harness.effects()) == 100, WAIT, interval=0.1)
        finally:
            imports_may_end.set()


@pytest.mark.long
def test_six_busy_shared_keys_do_not_stop_a_process_with_15_workers_and_5_transactions(
    harness: ConsumerHarness,
) -> None:
    consumer = harness.recording_consumer()
    exports = [harness.message(event_type="export", key=f"e{n % 6}") for n in range(1_500)]
    exports_may_end = threading.Event()

    @consumer.on("export")
    def export(event: Received[Thing]) -> None:
        exports_may_end.wait(FOREVER)

    with start(consumer):
        try:
            harness.send(*exports[:6])
            wait_until(lambda: harness.hold_count(consumer) == 6, WAIT, interval=0.1)
            with harness.database.begin() as connection:  # as if the keys had arrived during a burst
                connection.execute(update(inbox_hold).values(is_shared=True))
            harness.send(*exports[6:])

            harness.send(*(harness.message(key=f"o{n}") for n in range(20)))
            wait_until(lambda: len(harness.effects()) == 20, WAIT, interval=0.1)
        finally:
            exports_may_end.set()


@pytest.mark.parametrize(
    ("changes", "offered"),
    [({}, 5), ({"is_embedded": True}, 0), ({"until_empty": True}, 0)],
    ids=["consume", "web process", "until empty"],
)
def test_only_a_dedicated_process_that_keeps_running_offers_its_workers(
    harness: ConsumerHarness, changes: dict[str, bool], offered: int
) -> None:
    def read_healthy_reports() -> list[heartbeats.Report]:
        with harness.database.connect() as connection:
            texts = connection.scalars(select(inbox_consumer.c.report)).all()

        reports = [msgspec.json.decode(text, type=heartbeats.Report) for text in texts]
        return [report for report in reports if not report.problem]

    with start(harness.recording_consumer(), **changes):
        (report,) = wait_until(read_healthy_reports, WAIT, interval=0.1)

    assert report.free_workers == offered


@pytest.mark.parametrize("harness", ["database"], indirect=True)
def test_offer_from_before_the_backlog_does_not_count(
    harness: ConsumerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeats, "INTERVAL_SECONDS", FOREVER)
    with harness.database.begin() as connection:
        heartbeats.write(connection, "stock", "other", heartbeats.Report(sources=["orders"], free_workers=5))
        offered_at = dialect_of(connection).now_plus("-300")
        connection.exec_driver_sql(f"UPDATE pillarbox_inbox_consumer SET seen_at = {offered_at}")

    def find_offers(seconds_behind: float) -> set[str]:
        context = create_context()
        monkeypatch.setattr(context, "loop_state", lambda: LoopState(0.0, [], seconds_behind=seconds_behind))
        monkeypatch.setattr(context, "database_for_probe", lambda: harness.database)
        context.offered_sources = not_read_yet = {"not read yet"}

        with heartbeat.send_heartbeats(context, offers_workers=True):
            wait_until(lambda: context.offered_sources != not_read_yet)
            return context.offered_sources

    assert find_offers(seconds_behind=900) == {"orders"}
    assert find_offers(seconds_behind=200) == set()
