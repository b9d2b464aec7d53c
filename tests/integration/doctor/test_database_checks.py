"""Doctor checks detect problems in a real database, and the SQL that they suggest fixes those problems."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from sqlalchemy import Connection, create_engine, text

from pillarbox import Consumer, Event, Received, relay_for
from pillarbox.config import Config
from pillarbox.doctor import Options, Verdict, examine
from pillarbox.inbox.deduplication_sql import insert_record
from tests.acceptance.shop import Shop
from tests.integration.doctor.harness import OTHERS, Patient, evidence_text, on, on_servers

LONG_AGO = "'2020-01-01 00:00:00'"


@on("postgres", "mysql", "mariadb", OTHERS[0], OTHERS[2])
def test_orders_committed_separately_from_their_events_are_detected(patient: Patient) -> None:
    since = patient.from_now()
    patient.order(*range(57))
    patient.has("atomic-writes", "pass", "57 ", **since)
    patient.order(57, 58, 59, apart=True)
    result = patient.has("atomic-writes", "warn", "57 ", **since)
    assert (": 57, 58, 59" if patient.postgres else "3 wrote no other table") in evidence_text(result)

    # Pruning and later updates of a row must not be reported.
    since = patient.from_now()
    patient.execute("DELETE FROM outbox_event WHERE id = 1", "UPDATE orders SET state = 1")
    patient.has("atomic-writes", "unknown", **since)


@on("postgres")
def test_business_table_must_be_named_if_it_cannot_be_guessed(patient: Patient) -> None:
    patient.order(1)
    patient.execute('ALTER TABLE orders RENAME TO "Sales"', "CREATE TABLE shop_order (id uuid PRIMARY KEY)")
    assert "--table order=" in patient.has("atomic-writes", "unknown").evidence[0].fix
    patient.has("atomic-writes", "unknown", tables={"order": 'x"; DROP TABLE "Sales'})
    patient.has("atomic-writes", "pass", tables={"order": "public.Sales"})


@on_servers
def test_inbox_record_committed_without_the_handlers_changes_is_detected(patient: Patient) -> None:
    since = patient.from_now()
    for number, (consumer, verdict) in enumerate([("careful", "pass"), ("careless", "warn")]):
        with patient.engine.connect() as connection:
            insert_record(connection, consumer, "one")
            if consumer == "careless":
                connection.commit()
            connection.execute(text(f"INSERT INTO orders VALUES ({number}, 0)"))
            connection.commit()
        patient.has("inbox-transaction", verdict, **since)


# MySQL's list of transactions stays stale while the relays of other tests keep reading it.
@on("postgres", pytest.param("mysql", marks=pytest.mark.long), *OTHERS)
def test_idle_transaction_is_reported_and_its_fix_ends_it(patient: Patient) -> None:
    with patient.engine.connect() as connection:
        patient.add(connection, 1)
        patient.has("small-transactions", "warn", slow_threshold=0.1, within=60)
        patient.has("small-transactions", "pass", slow_threshold=600)
        patient.has("idle-locks", "pass", slow_threshold=600)
        patient.cure(patient.has("idle-locks", "warn", slow_threshold=0.1, within=60))
        patient.has("idle-locks", "pass", slow_threshold=0.1, within=60)
        connection.invalidate()


def test_changes_to_prefixed_postgres_tables_are_detected_and_fixed(postgres_url: str) -> None:
    patient = Patient(postgres_url, "a_")
    patient.assert_detects_and_fixes(
        "unique-event-id", "fail", "ALTER TABLE a_outbox_event DROP CONSTRAINT a_outbox_event_event_id"
    )
    patient.assert_detects_and_fixes(
        "indexes", "fail", "ALTER TABLE a_outbox_ready DROP CONSTRAINT a_outbox_ready_pkey"
    )
    patient.assert_detects_and_fixes("indexes", "fail", "DROP INDEX a_outbox_parked_due")
    patient.assert_detects_and_fixes("indexes", "warn", "ALTER TABLE a_outbox_ready SET (autovacuum_enabled = off)")
    patient.assert_detects_and_fixes(
        "inbox-unique-key", "fail", "ALTER TABLE inbox_event DROP CONSTRAINT inbox_event_pkey"
    )
    patient.assert_detects_and_fixes(
        "inbox-unique-key", "warn", "ALTER TABLE inbox_event ALTER event_id TYPE varchar(100)"
    )
    patient.assert_detects_and_fixes("sequence-cache", "fail", "ALTER SEQUENCE a_outbox_event_id_seq CACHE 20")
    trigger = "BEFORE UPDATE ON a_outbox_partition FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()"
    patient.assert_detects_and_fixes("fencing", "warn", f"CREATE TRIGGER quiet {trigger}")
    patient.execute("CREATE PUBLICATION other FOR TABLE a_outbox_event")
    patient.has("relays", "fail", "the publication other")
    with patient.engine.begin() as connection:
        patient.outbox.add_all(connection, [Event({}, type="placed")] * 1_001, to="orders")
    patient.has("small-transactions", "warn", "1,001 events")
    patient.engine.dispose()


@on("mysql", *OTHERS)
def test_changes_to_prefixed_mysql_tables_are_detected_and_fixed(database_url: str) -> None:
    patient = Patient(database_url, "a_")
    patient.assert_detects_and_fixes(
        "unique-event-id", "fail", "ALTER TABLE a_outbox_event DROP INDEX a_outbox_event_event_id"
    )
    patient.assert_detects_and_fixes("indexes", "fail", "ALTER TABLE a_outbox_ready DROP PRIMARY KEY")
    patient.assert_detects_and_fixes("inbox-unique-key", "fail", "ALTER TABLE inbox_event DROP PRIMARY KEY")
    patient.assert_detects_and_fixes(
        "inbox-unique-key", "warn", "ALTER TABLE inbox_event CONVERT TO CHARACTER SET utf8mb4"
    )
    patient.assert_detects_and_fixes(
        "fencing", "warn", "CREATE TRIGGER t BEFORE UPDATE ON a_outbox_partition FOR EACH ROW SET NEW.token = 0"
    )
    since = patient.from_now()
    patient.order(1)
    patient.execute("ALTER TABLE orders ENGINE = MyISAM")
    patient.cure(patient.has("atomic-writes", "fail", "orders is MyISAM", **since))
    patient.has("atomic-writes", "pass", **since)
    patient.settings["database"] += "?init_command=SET timestamp = 1600000000"
    patient.has("clocks", "warn", "behind this machine")
    patient.engine.dispose()


@on("sqlite", "postgres", pytest.param("mysql", marks=pytest.mark.long), *OTHERS)
def test_operational_problems_are_detected(patient: Patient) -> None:
    shop = Shop(patient.url, "")
    patient.has("inbox-in-use", "unknown")
    patient.order(1, 2)
    patient.has("backlog", "unknown", slow_threshold=600)
    patient.has("backlog", "warn", "has waited", slow_threshold=0.001)
    patient.has("relays", "fail")
    patient.has("leases", "fail", "0 of 16")
    shop.send_all()
    with patient.engine.begin() as connection:
        insert_record(connection, "stock", "one")
    effect = (
        "INSERT INTO inbox_effect (effect_id, consumer, event_id, step, state, attempts, claim, started_at)"
        f" VALUES ('a', 'stock', 'one', 'charge', 'unknown', 1, '', {LONG_AGO})"
    )
    for check, statement in {
        "inbox-in-use": f"UPDATE inbox_event SET applied_at = {LONG_AGO}",
        "pruning": f"UPDATE outbox_receipt SET sent_at = {LONG_AGO}",
        "external-effects": effect,
    }.items():
        patient.has(check, "pass")
        patient.execute(statement)
        patient.has(check, "warn")
    patient.has("clocks", "pass")
    patient.order(3, occurred_at=datetime.now(UTC) + timedelta(hours=1))
    patient.has("clocks", "warn", "a writer's clock is ahead")
    patient.has("dead-letters", "unknown", "no dead letter")
    shop.kill_all()
    patient.has("dead-letters", "warn", "1 dead letter")
    patient.execute("UPDATE outbox_partition SET crashes = 3 WHERE partition_no = 7")
    patient.has("leases", "fail", "in a row in partition 7")


@on_servers
def test_check_without_privileges_is_unknown_until_the_suggested_grant_is_run(patient: Patient) -> None:
    since = patient.from_now()
    patient.order(1)
    with patient.user() as (_, patient.settings["database"]):
        for check in ("unique-event-id", "idle-locks", *(() if patient.postgres else ("atomic-writes", "fencing"))):
            patient.cure(patient.has(check, "unknown", **since))
            patient.has(check, "pass", **since)


@pytest.mark.long
@on_servers
def test_read_only_user_gets_a_complete_report(patient: Patient) -> None:
    patient.order(1)
    with patient.user() as (_, patient.settings["database"]):
        patient.cure(patient.run_check("unique-event-id"))
        report = examine(Config(**patient.settings))
    assert not report.errors
    assert {"replicas", "idle-locks"} <= {result.name for result in report.with_verdict(Verdict.UNKNOWN)}


@on_servers
def test_suggested_grants_are_sufficient_for_writer_relay_and_consumer(patient: Patient, tmp_path: Path) -> None:
    broker = patient.settings["broker"] = f"embedded:///{tmp_path / 'log.db'}"
    with patient.user() as writer, patient.user() as relay, patient.user() as reader:
        roles = {"writer": writer[0], "relay": relay[0], "consumer": reader[0]}
        patient.cure(patient.has("privileges", "fail", roles=roles))
        patient.execute(f"GRANT DELETE ON outbox_event TO {writer[0]}")
        patient.cure(patient.has("privileges", "warn", "more privileges", roles=roles))
        patient.has("privileges", "pass", roles=roles)

        engine = create_engine(writer[1])
        with engine.begin() as connection:
            patient.add(connection, 1)
        engine.dispose()
        consumer = Consumer("stock", database=reader[1], broker=broker, sources=["orders"])

        @consumer.on("placed")
        def handle(event: Received, connection: Connection) -> None: ...

        running_relay = relay_for(relay[1], broker)
        with running_relay.started(), consumer.start(timeout=0) as running:
            running.wait_until(lambda: running.stats.applied and running_relay.stats.sent, timeout=60)
            for check in ("relays", "leases", "broker-confirms"):
                patient.has(check, "pass", within=30)
    patient.execute("UPDATE outbox_receipt SET broker_offset = NULL")
    patient.has("broker-confirms", "warn", "0 of the newest 1")
    with patient.engine.connect() as connection:
        patient.has("privileges", "warn", roles={"relay": connection.scalar(text("SELECT CURRENT_USER"))})


@on_servers
def test_locked_table_affects_only_the_checks_that_read_it(patient: Patient) -> None:
    with patient.engine.connect() as connection:
        connection.execute(text(f"LOCK TABLE outbox_relay {'' if patient.postgres else 'WRITE'}"))
        report = examine(Config(**patient.settings), Options(only=["relays", "pruning"]))
        connection.invalidate()
    assert [result.verdict for result in report.results] == ["unknown", "pass"]
    assert [error.code for error in report.errors] == ["PB-031"]
