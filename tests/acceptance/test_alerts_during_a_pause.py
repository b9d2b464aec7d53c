"""With the doctor's grants, the files in deploy/ neither alert nor autoscale for a healthy or a paused consumer."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from sqlalchemy import update

from pillarbox import Event, Outbox, relay_for
from pillarbox.db.schema import outbox_broker_message
from pillarbox.ops.status.wiring import collect_backlog
from pillarbox.ops.telemetry.backlog import BacklogReading
from pillarbox.ops.telemetry.metrics import outbox_metrics, subscription_metrics
from pillarbox.support.config import Config
from pillarbox_lab.conformance.consumer_harness import WAIT
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.consumer.deployments import on_both_databases, open_harness
from tests.support.ops.doctor import DoctorHarness
from tests.support.ops.prometheus import assert_keda_sees, assert_only_these_alerts_fire


def scrape(**url_by_job: str) -> str:
    """Return the samples that Prometheus would store for one process with each database URL."""
    lines = []
    for job, url in url_by_job.items():
        backlog = collect_backlog(Config(database=url, broker="database"))
        readings = {"shop": BacklogReading(backlog, age=0.0, duration=0.0, errors=0)}
        for metric in (*outbox_metrics(readings), *subscription_metrics(readings)):
            for sample in metric.samples:
                labels = ",".join(f'{name}="{value}"' for name, value in (sample.labels | {"job": job}).items())
                lines.append(f"{sample.name}{{{labels}}} {sample.value}")

    return "\n".join(lines)


@on_both_databases
@pytest.mark.long
def test_a_pause_neither_pages_nor_autoscales(
    request: pytest.FixtureRequest, inline: Inline, database_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def publish(count: int) -> None:
        total = relay.stats.sent + count
        events = [Event({"n": n}, type="thing.happened") for n in range(count)]
        with harness.database.begin() as connection:
            Outbox().add_all(connection, events, to=harness.source)
        wait_until(lambda: relay.stats.sent == total, WAIT)

    monkeypatch.setattr("pillarbox.core.inbox.sql.heartbeats.INTERVAL_SECONDS", 0.1)
    monkeypatch.setattr("pillarbox.ops.status.subscriptions.CACHE_SECONDS", 0.0)
    doctor = DoctorHarness(database_url)
    request.addfinalizer(doctor.engine.dispose)
    relay = relay_for(database_url, "database")
    with (
        open_harness(request, database_url, "database", is_async=False) as harness,
        doctor.user() as (relay_user, relay_url),
        doctor.user() as (reader_user, reader_url),
        relay.running(),
        harness.recording_consumer("stock").start(),
    ):
        doctor.apply_fix(
            doctor.assert_verdict("privileges", "fail", roles={"relay": relay_user, "reader": reader_user})
        )
        publish(1)
        wait_until(harness.notes, WAIT)
        healthy = scrape(relay=relay_url, metrics=reader_url)

        assert inline.run("pause", "stock", "--reason", "bad release", "--database", database_url).code == 0
        publish(10)
        with harness.database.begin() as connection:
            published_at = datetime.now(UTC) - timedelta(minutes=10)
            connection.execute(update(outbox_broker_message).values(published_at=published_at))
        paused = scrape(relay=relay_url, metrics=reader_url)
        only_relay = scrape(relay=relay_url)

        with harness.database.begin() as connection:
            connection.exec_driver_sql(f"REVOKE SELECT ON pillarbox_inbox_audit FROM {relay_user}")
        without_grant = scrape(relay=relay_url, metrics=reader_url)
        only_relay_without_grant = scrape(relay=relay_url)

    for samples in (paused, without_grant):
        assert_only_these_alerts_fire(samples, [], tmp_path)
        assert_keda_sees(samples, 0, tmp_path)
    assert_only_these_alerts_fire(healthy, [], tmp_path)
    assert_only_these_alerts_fire(only_relay, ["OutboxPartiallyReadable"], tmp_path)
    assert_keda_sees(only_relay, 0, tmp_path)
    # Without the grant, the relay cannot tell a pause from a slow consumer.
    firing = ["OutboxConsumerBehind", "OutboxPartiallyReadable"]
    assert_only_these_alerts_fire(only_relay_without_grant, firing, tmp_path)
