"""`pillarbox pause` and `resume`. `tests/crash/test_pause_with_restarts.py` tests them with real processes."""

import logging
import ssl
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from sqlalchemy import Connection, Table, make_url, select, text, update
from sqlalchemy.ext.asyncio import create_async_engine

from pillarbox import Consumer, Received
from pillarbox.core.consumer.threads import heartbeat
from pillarbox.core.inbox.sql import heartbeats, pauses
from pillarbox.db.schema import inbox_audit, inbox_consumer
from pillarbox.db.sql.audit_log import delete_old_entries
from pillarbox.errors import ConfigError, DatabaseUnavailableError
from pillarbox.ops.status.wiring import collect_backlog
from pillarbox.ops.telemetry.backlog import BacklogReading
from pillarbox.ops.telemetry.metrics import subscription_metrics
from pillarbox.support.config import Config
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness
from pillarbox_lab.ports import free_port
from services.access import unique
from services.own_postgres import own_postgres
from services.waiting import wait_until
from tests.support.brokers.retention import delete_stored_messages
from tests.support.cli.processes import Finished, Inline
from tests.support.cli.shop import Shop, parked_event
from tests.support.consumer.deployments import on_both_databases, open_harness
from tests.support.databases.tls import certificates as certificates
from tests.support.ops.doctor import DoctorHarness

STOPPED = "handlers have stopped"


@dataclass
class Service:
    """A consumer's database and broker, and an operator's commands on them."""

    harness: ConsumerHarness
    inline: Inline
    url: str
    name: str = "stock"

    def run(self, *arguments: str) -> Finished:
        env = {"PILLARBOX_DATABASE": self.url, "PILLARBOX_BROKER": str(self.harness.under_test.broker)}
        return self.inline.run(*arguments, env=env)

    def pause(self, *options: str) -> Finished:
        return self.run("pause", self.name, "--reason", "bad release", "--by", "ann", *options)

    def resume(self, *options: str) -> Finished:
        return self.run("resume", self.name, *options)

    def read_findings(self, *options: str) -> dict[tuple[str, str], Any]:
        findings = self.run("status", "--json", *options).json["findings"]
        return {(item["subject"], item["cause"]): item for item in findings}

    def write_heartbeat(self, **fields: Any) -> None:
        with self.harness.database.begin() as connection:
            heartbeats.write(connection, self.name, "host-1", heartbeats.Report(sources=["orders"], **fields))

    def read_pauses(self) -> dict[str, pauses.Pause]:
        with self.harness.database.connect() as connection:
            return pauses.read_open(connection)

    def backdate(self, table: Table, column: str, age: timedelta) -> None:
        with self.harness.database.begin() as connection:
            connection.execute(update(table).values({column: datetime.now(UTC) - age}))

    def assert_nothing_is_handled(self) -> None:
        time.sleep(0.7)  # Several heartbeats and polls.
        assert self.harness.notes() == []


@pytest.fixture(autouse=True)
def quick_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pillarbox.core.inbox.sql.heartbeats.INTERVAL_SECONDS", 0.1)
    monkeypatch.setattr("pillarbox.core.consumer.threads.heartbeat.WATCH_SECONDS", 0.1)


@pytest.fixture
def service(request: pytest.FixtureRequest, inline: Inline, sqlite_url: str) -> Iterator[Service]:
    with open_harness(request, sqlite_url, getattr(request, "param", "database"), is_async=False) as harness:
        yield Service(harness, inline, sqlite_url)


# Running consumers


@pytest.mark.long
@on_both_databases
def test_one_of_two_consumers_is_paused_and_resumed_with_the_least_grants(
    request: pytest.FixtureRequest, inline: Inline, database_url: str
) -> None:
    doctor = DoctorHarness(database_url)
    request.addfinalizer(doctor.engine.dispose)
    with (
        open_harness(request, database_url, "redis", is_async=False) as harness,
        doctor.user() as (consumer_user, consumer_url),
        doctor.user() as (operator_user, operator_url),
        doctor.user() as (reader_user, reader_url),
    ):
        roles = {"consumer": consumer_user, "operator": operator_user, "reader": reader_user}
        doctor.apply_fix(doctor.assert_verdict("privileges", "fail", roles=roles))
        service = Service(harness, inline, operator_url)

        def handle(event: Received) -> None:
            pass

        stock = harness.consumer("stock", database=consumer_url)
        mail = harness.consumer("mail", database=consumer_url)
        stock.on("thing.happened")(handle)
        mail.on("thing.happened")(handle)
        with stock.start(), mail.start():
            assert Service(harness, inline, reader_url).pause().code == 6
            paused = service.pause()
            assert paused.code == 0, paused.err
            for part in (STOPPED, "retention", "idempotency keys"):
                assert part in paused.out

            harness.send(harness.message())
            wait_until(lambda: mail.stats.applied, WAIT)
            assert service.pause().code == 0
            assert stock.stats.applied == 0

            assert service.resume().code == 0
            wait_until(lambda: stock.stats.applied, WAIT)


def test_a_process_confirms_only_after_its_running_handler_has_finished(service: Service) -> None:
    consumer = service.harness.consumer("stock")
    started = threading.Event()
    may_finish = threading.Event()

    @consumer.on("thing.happened")
    def handle(event: Received) -> None:
        started.set()
        may_finish.wait(WAIT)

    message = service.harness.message(1)
    service.harness.send(message, service.harness.message(2))
    with consumer.start():
        assert started.wait(WAIT)
        wait_until(lambda: message.event_id in service.pause("--timeout", "0.01").out, WAIT)
        wait_until(lambda: consumer.health().details["paused"], WAIT)
        result = service.pause("--timeout", "0.5")
        may_finish.set()
        assert result.code == 1
        assert STOPPED not in result.out

        assert service.pause().code == 0
    assert consumer.stats.applied == 1


def test_a_starting_process_waits_until_it_has_read_the_pause_itself(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    service.write_heartbeat(stopped=True)
    assert service.pause().code == 0
    service.harness.send(service.harness.message())

    read_open = pauses.read_open

    def fail_once(connection: Connection) -> None:
        monkeypatch.setattr(pauses, "read_open", read_open)
        raise DatabaseUnavailableError("The connection was lost.")

    monkeypatch.setattr(pauses, "read_open", fail_once)
    # The heartbeat thread must not find the pause in place of the starting consumer.
    monkeypatch.setattr(heartbeat, "find_holds_and_pauses", mock.Mock(side_effect=TimeoutError))
    consumer = service.harness.recording_consumer("stock")
    thread = threading.Thread(target=consumer.run)
    thread.start()
    try:
        wait_until(lambda: consumer.health().ready, WAIT)
        service.assert_nothing_is_handled()
    finally:
        consumer.stop()
        thread.join(WAIT)


@pytest.mark.services
@pytest.mark.long
def test_an_asyncpg_consumer_with_an_ssl_context_is_refused_and_can_be_paused_after_the_remedy(
    request: pytest.FixtureRequest, inline: Inline, certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def handle(event: Received) -> None:
        pass

    def create_consumer(tls: ssl.SSLContext | str) -> Consumer:
        url = make_url(server.url).set(drivername="postgresql+asyncpg", host="localhost")
        consumer = harness.consumer("stock", database=create_async_engine(url, connect_args={"ssl": tls}))
        consumer.on("thing.happened")(handle)
        return consumer

    ca_file = f"{certificates}/ca.pem"
    files = {"ssl_cert_file": f"{certificates}/postgres.pem", "ssl_key_file": f"{certificates}/postgres.key"}
    with (
        own_postgres(ssl="on", **files) as server,
        open_harness(request, server.url, "redis", is_async=False) as harness,
    ):
        service = Service(harness, inline, server.url)
        refused = create_consumer(ssl.create_default_context(cafile=ca_file))
        with pytest.raises(ConfigError, match=r'ssl="verify-full".*PGSSLROOTCERT'), refused.start():
            pass

        monkeypatch.setenv("PGSSLROOTCERT", ca_file)
        consumer = create_consumer("verify-full")
        with consumer.start():
            assert STOPPED in service.pause().out
            harness.send(*map(harness.message, range(10)))
            assert service.pause().code == 0
            assert consumer.stats.applied == 0

            assert service.resume().code == 0
            wait_until(lambda: consumer.stats.applied == 10, WAIT)


def test_a_failed_read_does_not_end_a_pause(service: Service, caplog: pytest.LogCaptureFixture) -> None:
    with service.harness.recording_consumer("stock").start():
        assert service.pause().code == 0
        service.harness.send(service.harness.message())

        caplog.set_level(logging.DEBUG, "pillarbox.consumer")
        with service.harness.database.begin() as connection:
            connection.execute(text("ALTER TABLE pillarbox_inbox_audit RENAME TO unavailable"))
        wait_until(lambda: "could not look for the consumers' holds and pauses" in caplog.text, WAIT)
        service.assert_nothing_is_handled()


def test_the_operator_and_the_application_cannot_end_each_others_pause(service: Service) -> None:
    consumer = service.harness.recording_consumer("stock")
    with consumer.start():
        assert service.pause().code == 0
        service.harness.send(service.harness.message())
        consumer.resume()
        service.assert_nothing_is_handled()

        consumer.pause()
        assert service.resume().code == 0
        service.assert_nothing_is_handled()

        consumer.resume()
        wait_until(service.harness.notes, WAIT)


def test_the_lag_of_a_paused_consumer_causes_no_autoscaling(service: Service) -> None:
    def read_gauge(name: str) -> dict[str, float]:
        backlog = collect_backlog(Config(database=service.url, broker=str(service.harness.under_test.broker)))
        metrics = subscription_metrics({"shop": BacklogReading(backlog, 0.0, 0.0, 0)})
        (gauge,) = [metric for metric in metrics if metric.name == f"pillarbox_subscription_{name}"]
        return {sample.labels["consumer"]: sample.value for sample in gauge.samples}

    with service.harness.recording_consumer("stock").start(), service.harness.recording_consumer("mail").start():
        assert service.pause().code == 0
    service.harness.send(*map(service.harness.message, range(3)))

    assert read_gauge("lag_events") == {"stock": 3, "mail": 3}
    assert read_gauge("ready_events") == {"stock": 0, "mail": 3}


@pytest.mark.parametrize(
    "service", ["redis", *(pytest.param(name, marks=pytest.mark.long) for name in ("nats", "kafka"))], indirect=True
)
def test_deleted_messages_are_reported_while_the_consumer_is_paused(service: Service) -> None:
    harness = service.harness
    service.name = unique("stock")
    with harness.recording_consumer(service.name).start():
        harness.send(harness.message(0))
        wait_until(harness.notes, WAIT)
        assert service.pause().code == 0

        harness.send(*map(harness.message, range(1, 600)))  # NATS delivers 500 messages to a paused process.
        delete_stored_messages(str(harness.under_test.broker), harness.source)

        wait_until(lambda: (service.name, "consumer-missed-events") in service.read_findings(), WAIT, interval=0.5)


# The commands


@pytest.mark.parametrize(("silent_seconds", "code"), [(0, 1), (60, 7), (301, 0)])
def test_the_confirmation_of_an_earlier_pause_does_not_count(service: Service, silent_seconds: int, code: int) -> None:
    service.write_heartbeat(stopped=True)
    service.pause()
    service.write_heartbeat(paused=True, confirmed_pause=service.read_pauses()["stock"].id)
    assert STOPPED in service.pause().out
    service.resume()
    service.backdate(inbox_consumer, "seen_at", timedelta(seconds=silent_seconds))

    result = service.pause("--timeout", "0.01")

    assert result.code == code
    assert ("host-1" in result.out) is (code != 0)
    assert STOPPED not in result.out
    assert "stock" in service.read_pauses()


@pytest.mark.parametrize("command", ["pause", "resume"])
def test_an_unknown_consumer_is_refused(service: Service, command: str) -> None:
    service.write_heartbeat()
    assert service.run(command, "stok", "--reason", "x").assert_stderr("Choose from stock", "--inbox").code == 3
    assert service.read_pauses() == {}


@pytest.mark.long
def test_the_audit_log_has_each_pause_once(request: pytest.FixtureRequest, inline: Inline, database_url: str) -> None:
    with open_harness(request, database_url, "database", is_async=False) as harness:
        service = Service(harness, inline, database_url)
        service.write_heartbeat(stopped=True)
        for _ in range(2):
            service.pause()
            assert service.pause("--by", "bob", "--json").json["by"] == "ann"
            assert service.resume("--by", "bob").code == 0
        assert service.resume().code == 1

        query = select(inbox_audit.c["action", "acted_by", "outcome"]).order_by(inbox_audit.c.acted_at)
        with harness.database.connect() as connection:
            assert connection.execute(query).all() == [("pause", "ann", "done"), ("resume", "bob", "done")] * 2


def test_pruning_keeps_a_pause_and_retire_ends_it(service: Service) -> None:
    service.write_heartbeat(stopped=True)
    service.pause()
    service.backdate(inbox_audit, "acted_at", timedelta(days=500))
    with service.harness.database.begin() as connection:
        delete_old_entries(connection, inbox_audit)
    assert "stock" in service.read_pauses()

    assert service.run("retire", "stock", "--reason", "removed").code == 0
    assert service.read_pauses() == {}


def test_a_consumer_with_two_databases_needs_the_confirmations_of_both(
    request: pytest.FixtureRequest, service: Service, tmp_path: Path
) -> None:
    url = f"sqlite:///{tmp_path / 'tenant.db'}"
    with open_harness(request, url, "database", is_async=False) as harness:
        tenant = Service(harness, service.inline, url)
        tenant.write_heartbeat()
        with service.harness.recording_consumer("stock").start():
            assert service.pause().code == 0
            assert service.pause("--inbox", url, "--timeout", "0.01", "--json").json["unconfirmed"] == ["host-1"]
        assert "stock" in tenant.read_pauses()

        assert service.resume("--inbox", url).code == 0
        assert service.read_pauses() == tenant.read_pauses() == {}


def test_a_pause_is_stored_but_not_confirmed_if_another_database_is_unavailable(service: Service) -> None:
    service.write_heartbeat(stopped=True)
    (service.inline.folder / "pillarbox.toml").write_text(f"""
        [outboxes.up]
        database = "{service.url}"
        [outboxes.down]
        database = "postgresql+psycopg://nobody@127.0.0.1:{free_port()}/nothing"
    """)
    result = service.inline.run("pause", "stock", "--reason", "x", "--config", "pillarbox.toml")
    assert result.assert_stderr("Outbox down").code == 4
    assert "stock" in service.read_pauses()


# Findings


@pytest.mark.parametrize(("minutes", "severity"), [(235, "warning"), (241, "critical")])
def test_status_shows_a_pause_which_is_critical_after_four_hours(service: Service, minutes: int, severity: str) -> None:
    service.write_heartbeat(stopped=True)
    service.pause()
    service.backdate(inbox_audit, "acted_at", timedelta(minutes=minutes))

    finding = service.read_findings()["stock", "consumer-paused"]

    assert finding["severity"] == severity
    assert finding["evidence"] == ["ann: bad release"]
    assert datetime.fromisoformat(finding["since"]) == service.read_pauses()["stock"].since


@pytest.mark.parametrize(("failures", "cause"), [(1, "consumer-retries"), (5, "consumer-failing")])
def test_a_pause_hides_only_the_lag_and_retries_of_its_consumer(service: Service, failures: int, cause: str) -> None:
    shop = Shop(service.url, "database")
    retries = [parked_event(f"retry-{n}", f"key-{n}", "KeyError", delay=3600) for n in range(failures)]
    for name in ("stock", "mail"):
        shop.park(*retries, parked_event("dead", "key", "KeyError"), consumer=name)
    service.write_heartbeat(buffered=100, lag=600.0)
    before = service.read_findings().keys()

    service.pause("--timeout", "0.01")

    after = service.read_findings().keys()
    assert before - after == {("stock", "consumer-behind"), ("stock", cause)}
    assert ("stock", "consumer-dead-letters") in after


def test_a_pause_in_one_of_two_databases_does_not_hide_the_lag(
    request: pytest.FixtureRequest, service: Service, tmp_path: Path
) -> None:
    url = f"sqlite:///{tmp_path / 'tenant.db'}"
    with open_harness(request, url, "database", is_async=False) as harness:
        service.write_heartbeat(stopped=True)
        report = heartbeats.Report(sources=["orders"], buffered=100, lag=600.0)
        with harness.database.begin() as connection:
            heartbeats.write(connection, "stock", "host-2", report)

        service.pause()
        assert service.read_findings("--inbox", url).keys() >= {
            ("stock", "consumer-paused"),
            ("stock", "consumer-behind"),
        }

        service.pause("--inbox", url, "--timeout", "0.01")
        assert ("stock", "consumer-behind") not in service.read_findings("--inbox", url)
