"""Collecting facts and diagnosing them, on every database."""

import threading
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest
from sqlalchemy import NullPool, create_engine, exc, text

from pillarbox.brokers.publishing import Rejected
from pillarbox.core.relay.batch import Batch
from pillarbox.core.relay.retries import FailureRules, decide
from pillarbox.core.relay.sql import journal
from pillarbox.core.relay.sql.journal import RelayState
from pillarbox.core.relay.store import Attempt, DeliveryKey
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects import dialect_of
from pillarbox.db.sql import backlog, incidents, orphans
from pillarbox.db.sql.backlog import OTHER_DESTINATIONS
from pillarbox.db.sql.event_rows import delete_events
from pillarbox.errors import ConfigError, DatabaseUnavailableError
from pillarbox.ops.sql import locks
from pillarbox.ops.sql.findings import Finding
from pillarbox.ops.status.monitor import MONITOR_TIMEOUTS, Monitor, acknowledge
from pillarbox.support.config.retry import RetryPolicy
from services.waiting import wait_until
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import event, park

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

WORKING = RelayState("working")


@pytest.fixture
def monitor(outbox: SqlOutbox) -> Iterator[Monitor]:
    engine = create_own_engine(outbox.url, timeouts=MONITOR_TIMEOUTS)
    yield Monitor(engine)
    engine.dispose()


def findings_by_cause(monitor: Monitor) -> dict[str, Finding]:
    return {finding.cause: finding for finding in reversed(monitor.status().findings)}


def column(outbox: SqlOutbox, sql: str) -> list[object]:
    return Transactions(outbox.engine).read(lambda connection: [*connection.exec_driver_sql(sql).scalars()])


@pytest.mark.matrix("once")
def test_broker_outage_finding_has_the_relays_reason_and_start_time(outbox: SqlOutbox, monitor: Monitor) -> None:
    outbox.add([event(key="a"), event(key="b")])
    assert (findings_by_cause(monitor)["no-relay"].events, findings_by_cause(monitor)["no-relay"].keys) == (2, 2)
    relay_journal = outbox.relay().store.journal
    relay_journal.record_state(RelayState("broker-outage", "no route"))
    first = findings_by_cause(monitor)["broker-unavailable"]
    relay_journal.record_state(RelayState("broker-outage", "100% \0 down: 拒绝"))
    Transactions(outbox.engine).write(lambda c: acknowledge(c, "broker-unavailable", by="ada", reason="restarting it"))
    second = findings_by_cause(monitor)["broker-unavailable"]
    assert (second.since, second.evidence[0][-2:], second.ack.acted_by) == (first.since, "拒绝", "ada")
    relay_journal.record_state(WORKING)
    assert "broker-unavailable" not in findings_by_cause(monitor)
    with pytest.raises(ConfigError, match="cannot be closed manually"):
        Transactions(outbox.engine).write(lambda c: acknowledge(c, "orphans", by="ada", reason="", resolved=True))


def test_a_crashed_relay_does_not_date_the_finding_if_another_relay_ran_later(
    outbox: SqlOutbox, monitor: Monitor
) -> None:
    outbox.relay("crashed")
    with outbox.engine.begin() as connection:
        minute_ago = dialect_of(connection).now_plus("-60")
        connection.execute(text(f"UPDATE pillarbox_relay SET alive_until = {minute_ago}"))
        connection.execute(text(f"UPDATE pillarbox_partition SET leased_until = {minute_ago}"))
    finding = findings_by_cause(monitor)["no-relay"]
    assert finding.since is not None
    assert "the lease of relay crashed expired" in finding.evidence[0]
    outbox.relay("successor").leave()
    assert column(outbox, "SELECT relay_id FROM pillarbox_relay") == ["crashed"]
    finding = findings_by_cause(monitor)["no-relay"]
    assert (finding.since, finding.evidence) == (None, ["no relay is registered"])


def test_a_scheduled_event_is_late_once_its_time_has_passed(outbox: SqlOutbox, monitor: Monitor) -> None:
    outbox.add([event(key="a")])
    relay = outbox.relay()
    relay.settle(parked=[park(delivery, "DEAD") for delivery in relay.read()])
    relay.leave()
    for year, severity in ((2999, "warning"), (2001, "critical")):
        with outbox.engine.begin() as connection:
            connection.exec_driver_sql(
                f"UPDATE pillarbox_parked SET state = 'SCHEDULED', due_at = '{year}-06-01 00:00:00'"
            )
        assert findings_by_cause(monitor)["no-relay"].severity == severity
    assert findings_by_cause(monitor)["no-relay"].since.year == 2001


def test_a_destination_that_rejects_every_event_is_reported(outbox: SqlOutbox, monitor: Monitor) -> None:
    outbox.add([event(key="a")])
    relay = outbox.relay()
    rules = FailureRules(
        RetryPolicy(base=1, cap=60, max_attempts=10), True, lambda: 0.5, lambda scope: 60.0, lambda destination: 1_000
    )
    decision = decide(Batch({}, relay.read()), [Rejected("invalid", scope="event", certain=True)], rules)
    relay.settle(parked=decision.parked)
    assert findings_by_cause(monitor)["destination-rejects"].evidence == [
        "the destination rejects every event: invalid"
    ]


def test_dead_letters_are_grouped_by_reason_ignoring_numbers(outbox: SqlOutbox, monitor: Monitor) -> None:
    outbox.add([event(key=f"k{n}") for n in range(3)])
    relay, errors = outbox.relay(), ("too large: 1,200 bytes", "too large: 99 bytes", "invalid")
    relay.settle(
        parked=[park(delivery, "DEAD", error=error) for delivery, error in zip(relay.read(), errors, strict=True)]
    )
    assert [(finding.events, finding.evidence[0][:7]) for finding in monitor.status().findings] == [
        (2, "too lar"),
        (1, "invalid"),
    ]


def test_a_long_backlog_is_estimated_and_its_destinations_are_capped(
    outbox: SqlOutbox, monitor: Monitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    outbox.add([event(key="one", destination=f"to-{n}") for n in range(80)])
    for rows_per_end, estimated in ((50, set()), (10, {"PENDING"})):
        monkeypatch.setattr(backlog, "ROWS_READ_PER_END", rows_per_end)
        status = monitor.status()
        assert (status.counts["PENDING"], status.estimated) == (80, estimated)
    assert [destination[:2] for destination in status.facts.backlog.destinations[50:]] == [(OTHER_DESTINATIONS, 30)]


def test_minute_statistics_are_summed_and_pruned(outbox: SqlOutbox, monitor: Monitor) -> None:
    outbox.add([event()])
    relay_journal, transactions = outbox.relay().store.journal, Transactions(outbox.engine)
    assert relay_journal.record_counts({"things": 3}, {})
    transactions.write(backlog.record_backlog)
    assert relay_journal.record_counts({"things": 4}, {"things": 1})
    outbox.run("INSERT INTO pillarbox_stats VALUES ('2020-01-01 00:00:00', 'old', 0, 0, 0, 0)")
    transactions.write(journal.prune_journal)
    minutes = monitor.status().facts.stats
    assert [sum(getattr(minute, name) for minute in minutes) for name in ("waiting", "sent", "dead")] == [1, 7, 1]
    assert set(column(outbox, "SELECT destination FROM pillarbox_stats")) == {"things"}


def test_attempts_are_deleted_with_their_event(outbox: SqlOutbox) -> None:
    outbox.add([event(key="k"), event(key="k")])
    relay, transactions = outbox.relay(), Transactions(outbox.engine)
    deleted, kept = (delivery.key for delivery in relay.read())
    keys = [deleted, deleted, kept, DeliveryKey(0, kept.id + 1, 0)]
    assert relay.store.journal.record_attempts(
        [(Attempt(key, "unknown", "no answer"), n) for n, key in enumerate(keys)]
    )
    transactions.write(lambda connection: delete_events(connection, [deleted.id]))
    assert column(outbox, "SELECT id FROM pillarbox_attempt ORDER BY id") == [kept.id, kept.id + 1]
    transactions.write(journal.prune_journal)
    assert column(outbox, "SELECT id FROM pillarbox_attempt") == [kept.id]


def test_orphans_are_not_forgotten_when_newer_events_come(
    outbox: SqlOutbox, monitor: Monitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(orphans, "WINDOW_SIZE", 10)
    outbox.add([event(), event()])
    outbox.run("DELETE FROM pillarbox_ready")
    assert findings_by_cause(monitor)["orphans"].events == 2
    outbox.add([event() for _ in range(30)])
    relay, transactions = outbox.relay(), Transactions(outbox.engine)
    relay.settle(sent=relay.read())
    while transactions.write(lambda connection: orphans.scan_next_window(connection, "a")):
        pass
    assert findings_by_cause(monitor)["orphans"].events == 2
    outbox.run("DELETE FROM pillarbox_event WHERE id NOT IN (SELECT id FROM pillarbox_receipt)")
    transactions.write(orphans.remove_resolved_incidents)
    assert (
        findings_by_cause(monitor),
        transactions.read(lambda connection: incidents.newest(connection, incidents.ORPHANS)),
    ) == ({}, [])


def test_lost_commits_are_reported_until_an_operator_resolves_the_finding(outbox: SqlOutbox, monitor: Monitor) -> None:
    outbox.add([event(key="k") for _ in range(5)])
    relay = outbox.relay()
    relay.settle(sent=(sent := relay.read()))
    for table in ("pillarbox_event", "pillarbox_receipt"):
        outbox.run(f"DELETE FROM {table} WHERE id > {sent[1].key.id}")
    with pytest.raises(DatabaseUnavailableError, match="lost commits"):
        relay.store.has_work([])
    relay.store.journal.record_state(WORKING)
    assert f"rows {sent[2].key.id:,} to {sent[4].key.id:,}" in findings_by_cause(monitor)["database-rewound"].title
    Transactions(outbox.engine).write(
        lambda c: acknowledge(c, "database-rewound", by="ada", reason="redone", resolved=True)
    )
    assert findings_by_cause(monitor) == {}


@pytest.mark.parametrize("shared_outbox", ["mysql", "postgres"], indirect=True)
@pytest.mark.parametrize("deleted", ["pruned", "event", "receipt"])
def test_lost_commits_are_distinguished_from_pruning_after_a_reconnect(
    outbox: SqlOutbox, monitor: Monitor, deleted: str
) -> None:
    relay = outbox.relay()
    for _ in range(2):
        outbox.add([event(key="k")])
        relay.settle(sent=(sent := relay.read()))
    outbox.add([event(key="k")])
    partition, row_id, _ = sent[0].key
    for table in ("pillarbox_receipt", "pillarbox_event")[: 1 if deleted == "receipt" else 2]:
        outbox.run(f"DELETE FROM {table} WHERE id {'<=' if deleted == 'pruned' else '='} {row_id}")
    if deleted == "receipt":
        outbox.run(
            "INSERT INTO pillarbox_ready (partition_no, id, destination_no, key_hash)"
            f" VALUES ({partition}, {row_id}, 0, {partition})"
        )
    outbox.relay_engine.dispose()
    relay.store.refresh_members()
    relay.store.journal.record_state(WORKING)
    finding = findings_by_cause(monitor).get("database-rewound")
    assert (finding and finding.severity) == {"pruned": None, "event": "critical", "receipt": "warning"}[deleted]


def test_missing_statistics_table_causes_a_warning_and_a_partial_view_finding(
    outbox: SqlOutbox, monitor: Monitor, caplog: pytest.LogCaptureFixture
) -> None:
    relay = outbox.relay()
    outbox.run("ALTER TABLE pillarbox_stats RENAME TO elsewhere")
    try:
        assert not relay.store.journal.record_counts({"things": 1}, {})
        assert relay.store.renew(60.0, relay.leases) == []
        assert findings_by_cause(monitor)["partial-view"].commands == ["pillarbox init"]
    finally:
        outbox.run("ALTER TABLE elsewhere RENAME TO pillarbox_stats")
    assert "events are published without it" in caplog.text


@pytest.mark.parametrize(
    "shared_outbox",
    ["mysql", "postgres", *(pytest.param(name, marks=pytest.mark.long) for name in ("mysql57", "mariadb"))],
    indirect=True,
)
@pytest.mark.parametrize("lock_type", ["table", "rows"])
def test_lock_is_reported_with_its_holder_and_the_suggested_statement_releases_it(
    outbox: SqlOutbox, monitor: Monitor, lock_type: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(locks, "MIN_LOCK_SECONDS", 0)
    outbox.add([event()])
    outbox.run("UPDATE pillarbox_event SET recorded_at = '2026-01-01 00:00:00'")
    table = "LOCK TABLE pillarbox_ready" + ("" if outbox.dialect == "postgresql" else " WRITE")
    statement, engine = (
        table if lock_type == "table" else "SELECT * FROM pillarbox_ready FOR UPDATE",
        create_engine(outbox.url, poolclass=NullPool),
    )

    def wait() -> None:
        with engine.begin() as connection:
            connection.exec_driver_sql("DELETE FROM pillarbox_ready")

    holder, waiters = engine.connect(), [threading.Thread(target=wait) for _ in range(2)]
    try:
        holder.exec_driver_sql(statement)
        for waiter in waiters:
            waiter.start()
        wait_until(lambda: "lock" in findings_by_cause(monitor) or time.sleep(0.2), 30, "the finding")
        (finding,) = (item for item in monitor.status().findings if item.cause == "lock")  # waiters are not reported
        if outbox.dialect == "postgresql" or engine.dialect.server_version_info[0] in (8, 9):
            assert statement in finding.evidence[0]
        if finding.subject or lock_type == "rows":
            outbox.run(finding.commands[0])
            wait_until(lambda: not any(waiter.is_alive() for waiter in waiters), 30, "the waiting sessions")
    finally:
        with suppress(exc.DBAPIError):
            holder.invalidate()
        for waiter in waiters:
            waiter.join(30)
