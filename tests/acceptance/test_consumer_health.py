"""`status` reports consumers that are down, stuck or shared. No command claims more than it has checked."""

import json
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import Connection, NullPool, create_engine

from pillarbox import Consumer, Received
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.schema import inbox_consumer
from pillarbox.errors import PillarboxError
from pillarbox.ops.sql import consumer_health
from pillarbox.ops.status import missed_events, subscriptions
from pillarbox.ops.status.diagnose import consumers
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.consumer_harness import make_message
from services.waiting import wait_until
from tests.support.cli.pipeline import KAFKA, PAIRS, RABBITMQ, Pipeline
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop
from tests.support.servers.rabbitmq_management import with_api


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeats, "INTERVAL_SECONDS", 0.2)
    monkeypatch.setattr(consumer_health, "INTERVAL_SECONDS", 0.5)
    monkeypatch.setattr(subscriptions, "CACHE_SECONDS", 0.0)
    for module in (consumer_health, consumers, missed_events):
        monkeypatch.setattr(module, "GRACE_SECONDS", 1.0)


def wait_for_causes(pipeline: Pipeline, *causes: str, options: tuple[str, ...] = (), **expected: object) -> Any:
    """Wait until `status` reports exactly these causes, and the expected values for the first consumer."""
    status: dict[str, Any] = {}

    def matches() -> bool:
        status.update(pipeline.run("status", "--json", *options).json)
        reported = [finding["cause"] for finding in status["findings"] if finding["cause"] != "no-relay"]
        return reported == [*causes] and expected.items() <= next(iter(status["consumers"]), {}).items()

    try:
        wait_until(matches, 60, f"the findings {causes}", interval=0.2)
    finally:
        print(status)
    return status


@contextmanager
def consuming(pipeline: Pipeline, database: str, *, source: str = "", blocked: bool = False) -> Iterator[Consumer]:
    """Run the consumer "stock". If `blocked` is set, its handler does not return before the end of the block."""
    consumer = Consumer("stock", database=database, broker=pipeline.shop.broker, sources=[source or pipeline.source])
    released = threading.Event()

    @consumer.on("order.created")
    def reserve(event: Received, connection: Connection) -> None:
        released.wait(100 if blocked else 0)

    with consumer.start(0):
        try:
            yield consumer
        finally:
            released.set()


@pytest.mark.long
@pytest.mark.parametrize("pipeline", PAIRS, indirect=True)
def test_a_stopped_consumer_is_reported_with_its_lag_until_it_is_retired(pipeline: Pipeline) -> None:
    pipeline.order(3)
    pipeline.relay()
    with pipeline.consuming():
        pipeline.wait_for_inbox_records(3)
        status = wait_for_causes(pipeline, consumer="stock", source=pipeline.source, instances=1, members=1, waiting=0)
        assert status["checked"][-2:] == ["the lag of stock", "the handlers of stock"]
    with create_engine(pipeline.shop.database, poolclass=NullPool).connect() as connection:
        assert [(beat.report.stopped, beat.report.problem) for beat in heartbeats.read(connection)] == [(True, "")]
    (event_id, *_) = pipeline.order(5)
    pipeline.relay()

    wait_for_causes(pipeline, "consumer-down", instances=0, members=0, waiting=5)
    result = pipeline.run("status")
    assert result.code == 1
    assert "CRITICAL  Consumer 'stock'" in result.out
    trace = pipeline.run("trace", event_id, "--json")
    assert trace.code == 1

    pipeline.run("retire", "stok", "--reason", "typo").assert_stderr("PB-001", "stock")
    for name in ("stock", pipeline.topic):
        assert pipeline.run("retire", name, "--reason", "replaced", "--yes").code == 0
    assert wait_for_causes(pipeline)["consumers"] == []
    if pipeline.shop.broker.startswith("database"):  # one broker is enough to show that it can return
        with pipeline.consuming():
            wait_for_causes(pipeline, consumer="stock", instances=1, waiting=0)


@pytest.mark.long
@pytest.mark.parametrize("pipeline", [KAFKA, RABBITMQ], indirect=True)
def test_a_stuck_handler_and_a_second_environment_are_named(
    pipeline: Pipeline, sqlite_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (event_id,) = pipeline.order(1)
    pipeline.relay()
    with consuming(pipeline, pipeline.shop.database, blocked=True):
        status = wait_for_causes(pipeline, "handler-stuck", instances=1)
        assert event_id in status["consumers"][0]["handling"]
        assert event_id in status["findings"][-1]["evidence"][0]
        monkeypatch.setenv("PILLARBOX_CONSUMER__ALLOW_UNKNOWN_MEMBERS", "true")
        with consuming(pipeline, Shop.create(sqlite_url, "").database):
            wait_for_causes(pipeline, "consumer-shared", instances=1, members=2)
            status = wait_for_causes(pipeline, "consumer-shared", options=("--inbox", sqlite_url), instances=2)
            assert sqlite_url in str(status["findings"])


@pytest.mark.long
@pytest.mark.parametrize(
    "pipeline", [KAFKA, pytest.param(RABBITMQ.values[0], marks=[*RABBITMQ.marks, pytest.mark.long])], indirect=True
)
def test_the_broker_alone_reveals_a_stopped_consumer_with_another_database(pipeline: Pipeline, sqlite_url: str) -> None:
    is_rabbitmq = pipeline.shop.broker.startswith("amqp")  # which does not know who reads a queue
    options, name = (("--broker", with_api(pipeline.shop.broker)), None) if is_rabbitmq else ((), "stock")
    pipeline.order(1)
    pipeline.relay()
    with consuming(pipeline, Shop.create(sqlite_url, "").database) as consumer:
        wait_until(lambda: consumer.stats.acknowledged, 60)
    pipeline.order(4)
    pipeline.relay()

    def read_status_with_age() -> Any:
        status = wait_for_causes(pipeline, "consumer-down", options=options, consumer=name, waiting=4, rate=None)
        # RabbitMQ samples a queue's length only every 5 seconds. Until then, the age is unknown.
        return (status["consumers"][0]["oldest_age_seconds"] or 0) > 1 and status

    status = wait_until(read_status_with_age, 60, "the age of the waiting events")
    assert "--inbox URL" in status["not_checked"][0]


@pytest.mark.long
@pytest.mark.parametrize("pipeline", [PAIRS[0], KAFKA, PAIRS[3]], indirect=True)
def test_no_command_reports_success_for_a_destination_that_nobody_consumes(pipeline: Pipeline) -> None:
    (event_id,) = pipeline.order(1)
    pipeline.relay()
    assert wait_for_causes(pipeline, "destination-unconsumed")["findings"][-1]["subject"] == pipeline.topic
    assert pipeline.run("trace", event_id).code == 7
    report = pipeline.run("reconcile")
    assert (report.code, report.out.partition(":")[0]) == (7, "Not verified")


@pytest.mark.parametrize("pipeline", [RABBITMQ], indirect=True)
def test_a_consumer_with_a_misspelled_source_is_reported_with_its_error(pipeline: Pipeline) -> None:
    with consuming(pipeline, pipeline.shop.database, source="queue:stok"):
        wait_for_causes(pipeline, "consumer-down", instances=1)
        wait_until(lambda: "PB-042" in pipeline.run("status").out, 60)


@pytest.mark.long
@pytest.mark.parametrize("pipeline", [RABBITMQ], indirect=True)
def test_a_source_that_has_received_nothing_is_reported_if_its_events_go_to_a_similar_name(pipeline: Pipeline) -> None:
    """RabbitMQ creates the misspelled exchange, and another consumer's queue accepts the events."""
    shop = Shop(pipeline.shop.database, pipeline.shop.broker.partition("?")[0] + "?declare=classic")
    handlers = {
        "stock": (["orders"], "order.created"),
        "billing": (["order"], "order.created"),  # the only mistake
        "reads-both": (["orders", "order"], "order.created"),
        "other-type": (["border", "borders"], "border.crossed"),
        "other-name": (["returns"], "order.created"),
        "other-producer": (["Orders"], "order.created"),
    }
    with ExitStack() as stack:
        for name, (sources, event_type) in handlers.items():
            consumer = Consumer(name, database=shop.database, broker=shop.broker, sources=sources)
            consumer.on(event_type)(lambda event: None)
            stack.enter_context(consumer.start())
        with closing(open_publisher(shop.broker)) as other:
            other.publish([make_message("Orders", event_type="order.created")])
        shop.add_events(3)
        pipeline.relay()

        def read_status_after_the_grace_period() -> Any:
            reports = [json.loads(str(row[0])) for row in shop.rows("SELECT report FROM pillarbox_inbox_consumer")]
            is_settled = sum(report["uptime"] > 2 and bool(report["history"]) for report in reports) == 3
            return is_settled and min(report["uptime"] for report in reports) > 2 and pipeline.run("status", "--json")

        findings = wait_until(read_status_after_the_grace_period).json["findings"]
    (finding,) = (finding for finding in findings if finding["cause"] == "destination-unconsumed")
    assert (finding["subject"], finding["severity"]) == ("billing", "warning")
    assert "Did you mean 'orders'?" in str(finding)


@pytest.mark.parametrize("pipeline", [PAIRS[0]], indirect=True)
def test_a_restart_does_not_end_the_finding_about_a_consumer_that_cannot_start(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumer_health, "INTERVAL_SECONDS", 100.0)
    for module in (consumer_health, consumers):
        monkeypatch.setattr(module, "GRACE_SECONDS", 400.0)
    consumer = Consumer(
        "stock", database=pipeline.shop.database, broker="database", sources=["orders"], broker_options={"typo": 1}
    )

    @consumer.on("order.created")
    def reserve(event: Received) -> None: ...

    with pytest.raises(PillarboxError, match="typo"):
        consumer.start(60)
    with create_engine(pipeline.shop.database, poolclass=NullPool).begin() as connection:
        connection.execute(inbox_consumer.update().values(seen_at=datetime.now(UTC) - timedelta(minutes=10)))
    assert "typo" in pipeline.run("status").out

    with pytest.raises(PillarboxError, match="typo"):
        consumer.start(60)
    status = pipeline.run("status").out
    assert "CRITICAL  Consumer 'stock' cannot consume 'orders'" in status
    assert "typo" in status


@pytest.mark.parametrize("pipeline", [PAIRS[0]], indirect=True)
def test_a_consumer_works_without_its_heartbeat(pipeline: Pipeline) -> None:
    pipeline.sql("CREATE TRIGGER refuse BEFORE INSERT ON pillarbox_inbox_consumer BEGIN SELECT RAISE(ABORT, 'no'); END")
    pipeline.order(2)
    pipeline.relay()
    with pipeline.consuming():
        pipeline.wait_for_inbox_records(2)
    assert "no heartbeat found" in pipeline.run("status").out


@pytest.mark.long
@pytest.mark.parametrize(
    "pipeline",
    [PAIRS[0], pytest.param("mysql+database", marks=[pytest.mark.services, pytest.mark.long])],
    indirect=True,
)
def test_missed_events_are_reported_until_the_finding_is_closed(pipeline: Pipeline) -> None:
    before_subscribing, _, missed, pipeline.poison = pipeline.order(4)
    pipeline.relay()
    with pipeline.consuming():
        pipeline.wait_for_inbox_records(3)
        for event_id in before_subscribing, missed:
            pipeline.delete(event_id, "pillarbox_inbox_event")
        status = wait_for_causes(pipeline, "consumer-missed-events", "consumer-dead-letters")
        assert f"lacks 1 event of a sample, such as {missed}" in str(status["findings"])
        assert pipeline.run("ack", "consumer-missed-events", "--resolved", "--reason", "on purpose").code == 0
        assert wait_for_causes(pipeline, "consumer-dead-letters")["not_checked"] == []
    wait_for_causes(pipeline, "consumer-down", "consumer-dead-letters")  # also asks whether the database is read-only
    assert pipeline.run("prune", "--part", "inbox", "--keep", "1s", "--force").code == 0
    assert "Not checked: whether events were processed twice" in pipeline.run("status").out


def test_an_unreachable_broker_is_listed_as_not_checked(shop: Shop, inline: Inline) -> None:
    shop.add_events(1)
    shop.send_all()
    result = inline.run("status", "--broker", "amqp://user:hush@127.0.0.1:1", env=shop.env)
    assert "Not checked: consumers on the broker: [PB-005]" in result.out
    assert "Healthy" not in result.out
    assert "hush" not in result.out


@pytest.mark.long
@pytest.mark.parametrize("pipeline", [PAIRS[0]], indirect=True)
def test_a_consumer_that_fails_everything_is_critical_and_retiring_it_discards_its_events(pipeline: Pipeline) -> None:
    pipeline.order(6)
    pipeline.relay()
    consumer = Consumer("stock", database=pipeline.shop.database, broker=pipeline.shop.broker, sources=["orders"])

    @consumer.on("order.created")
    def reserve(event: Received) -> None:
        raise LookupError("no such article")

    with consumer.start(60):
        status = wait_for_causes(pipeline, "consumer-failing", pending=0, waiting=6)
        assert "no such article" in str(status["findings"])
        assert pipeline.run("status").code == 1
    with pipeline.engine.connect() as connection:
        (beat,) = heartbeats.read(connection)
    assert sum(minute.failed for minute in beat.report.history) == consumer.stats.retried >= 6
    pipeline.run("retire", "stock", "--reason", "replaced").assert_stderr("6 messages", "--yes")
    assert pipeline.run("retire", "stock", "--reason", "replaced", "--yes").code == 0
    assert pipeline.shop.rows("SELECT event_id FROM pillarbox_inbox_parked") == []


@pytest.mark.long
@pytest.mark.services
def test_an_erased_event_is_not_parked_when_its_running_handler_fails(inline: Inline, postgres_url: str) -> None:
    shop = Shop.create(postgres_url, f"database+sqlite:///{inline.folder / 'log.db'}")
    shop.add_events(2)
    assert inline.run("relay", "--until-empty", env=shop.env).code == 0
    consumer = Consumer("stock", database=shop.database, broker=shop.broker, sources=["orders"])
    started, erased = threading.Event(), threading.Event()
    options = ("--cancel-unsent", "--yes", "--json")

    @consumer.on("order.created")
    def reserve(event: Received[dict[str, int]]) -> None:
        if event.payload["n"] == 0:
            started.set()
            erased.wait(60)
        raise LookupError(event.payload)

    with consumer.start(60):
        assert started.wait(60)
        try:
            assert inline.run("erase", "order", "0", *options, env=shop.env).json["events"] == 1
        finally:
            erased.set()
        wait_until(lambda: consumer.stats.acknowledged == 2, 60)
    assert shop.rows("SELECT aggregate_id FROM pillarbox_inbox_parked") == [("1",)]
    assert inline.run("erase", "order", "1", *options, env=shop.env).json["parked"] == 1
    assert shop.rows("SELECT aggregate_id FROM pillarbox_inbox_parked") == []
