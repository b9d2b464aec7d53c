"""Doctor checks detect problems in a real database, and the SQL that they suggest fixes those problems."""

from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest
from sqlalchemy import Connection, create_engine, text

from pillarbox import Consumer, Event, Received, install, relay_for
from pillarbox.core.inbox.failures import Failure
from pillarbox.core.inbox.sql import heartbeats, parking
from pillarbox.core.inbox.sql.records import insert_record
from pillarbox.core.relay.sql.registration import Registration
from pillarbox.ops.doctor import Options, Verdict, examine
from pillarbox.support.config import Config
from pillarbox.support.config.models import RetentionConfig
from services.access import fresh_database
from tests.support.cli.shop import Shop
from tests.support.deadlines import FOREVER
from tests.support.ops.doctor import OTHERS, DoctorHarness, evidence_text, on, on_servers

LONG_AGO = "'2020-01-01 00:00:00'"


@on("postgres", "mysql", "mariadb", OTHERS[0], OTHERS[2])
def test_orders_committed_separately_from_their_events_are_detected(doctor: DoctorHarness) -> None:
    since = doctor.binlog_options()
    doctor.order(*range(57))
    doctor.assert_verdict("atomic-writes", "pass", "57 ", **since)
    doctor.order(57, 58, 59, apart=True)
    result = doctor.assert_verdict("atomic-writes", "warn", "57 ", **since)
    assert (": 57, 58, 59" if doctor.postgres else "3 wrote no other table") in evidence_text(result)

    assert any("session.begin()" in evidence.fix for evidence in result.evidence)
    doctor.execute("CREATE TABLE django_migrations (id INT PRIMARY KEY)")
    result = doctor.assert_verdict("atomic-writes", "warn", **since)
    assert any("transaction.atomic()" in evidence.fix for evidence in result.evidence)

    # Pruning and later updates of a row must not be reported.
    since = doctor.binlog_options()
    doctor.execute("DELETE FROM pillarbox_event WHERE id = 1", "UPDATE orders SET state = 1")
    doctor.assert_verdict("atomic-writes", "unknown", **since)


@on("postgres")
def test_business_table_must_be_named_if_it_cannot_be_guessed(doctor: DoctorHarness) -> None:
    doctor.order(1)
    doctor.execute('ALTER TABLE orders RENAME TO "Sales"', "CREATE TABLE shop_order (id uuid PRIMARY KEY)")
    assert "--table order=" in doctor.assert_verdict("atomic-writes", "unknown").evidence[0].fix
    doctor.assert_verdict("atomic-writes", "unknown", tables={"order": 'x"; DROP TABLE "Sales'})
    doctor.assert_verdict("atomic-writes", "pass", tables={"order": "public.Sales"})


@on_servers
def test_inbox_record_committed_without_the_handlers_changes_is_detected(doctor: DoctorHarness) -> None:
    since = doctor.binlog_options()
    for number, (consumer, verdict) in enumerate([("careful", "pass"), ("careless", "warn")]):
        with doctor.engine.connect() as connection:
            insert_record(connection, consumer, "one")
            if consumer == "careless":
                connection.commit()
            connection.execute(text(f"INSERT INTO orders VALUES ({number}, 0)"))
            connection.commit()
        doctor.assert_verdict("inbox-transaction", verdict, **since)


@on_servers
def test_handlers_without_a_transaction_are_not_expected_to_commit_with_the_inbox(doctor: DoctorHarness) -> None:
    since = doctor.binlog_options()
    with doctor.engine.begin() as connection:
        doctor.add(connection, 1)
    consumer = Consumer("mailer", database=doctor.engine, broker="database", sources=["orders"])

    @consumer.on("placed")
    def send_email(event: Received) -> None: ...

    with relay_for(doctor.engine, "database").running(), consumer.start() as running:
        running.wait_until(lambda: running.stats.applied, timeout=60)
    doctor.assert_verdict("inbox-transaction", "pass", "mailer run without a transaction", **since)
    with doctor.engine.begin() as connection:
        insert_record(connection, "careless", "one")
    if doctor.postgres:
        assert "record of careless" in evidence_text(doctor.assert_verdict("inbox-transaction", "warn", **since))
    else:  # The binary log does not tell the two consumers' records apart.
        doctor.assert_verdict("inbox-transaction", "unknown", "may belong to the handlers of mailer", **since)


# MySQL's list of transactions stays stale while the relays of other tests keep reading it.
@on("postgres", pytest.param("mysql", marks=pytest.mark.long), *OTHERS)
def test_idle_transaction_is_reported_and_its_fix_ends_it(doctor: DoctorHarness) -> None:
    with doctor.engine.connect() as connection:
        doctor.add(connection, 1)
        doctor.assert_verdict("small-transactions", "warn", slow_threshold=0.1, within=60)
        doctor.assert_verdict("small-transactions", "pass", slow_threshold=600)
        doctor.assert_verdict("idle-locks", "pass", slow_threshold=600)
        doctor.apply_fix(doctor.assert_verdict("idle-locks", "warn", slow_threshold=0.1, within=60))
        doctor.assert_verdict("idle-locks", "pass", slow_threshold=0.1, within=60)
        connection.invalidate()


def test_each_sequence_that_was_not_copied_with_its_table_is_detected_and_fixed(postgres_url: str) -> None:
    doctor = DoctorHarness(postgres_url, "a_")
    copied_topic = "INSERT INTO pillarbox_a_broker_partition (id, topic, partition_no) VALUES (1, 'orders', 0)"
    doctor.assert_detects_and_fixes("sequence-cache", "fail", copied_topic)
    doctor.execute("INSERT INTO pillarbox_a_broker_partition (topic, partition_no) VALUES ('refunds', 0)")

    report = str(doctor.assert_verdict("sequence-cache", "pass").evidence)
    with doctor.engine.connect() as connection:
        sequences = connection.exec_driver_sql("SELECT sequencename FROM pg_sequences WHERE sequencename ~ 'pillarbox'")
        assert {f"{name} is ahead" in report for name in sequences.scalars()} == {True}


@pytest.mark.long
def test_changes_to_prefixed_postgres_tables_are_detected_and_fixed(postgres_url: str) -> None:
    doctor = DoctorHarness(postgres_url, "a_")
    doctor.assert_detects_and_fixes(
        "unique-event-id", "fail", "ALTER TABLE pillarbox_a_event DROP CONSTRAINT pillarbox_a_event_event_id"
    )
    doctor.assert_detects_and_fixes(
        "indexes", "fail", "ALTER TABLE pillarbox_a_ready DROP CONSTRAINT pillarbox_a_ready_pkey"
    )
    doctor.assert_detects_and_fixes("indexes", "fail", "DROP INDEX pillarbox_a_parked_due")
    doctor.assert_detects_and_fixes("indexes", "warn", "ALTER TABLE pillarbox_a_ready SET (autovacuum_enabled = off)")
    doctor.assert_detects_and_fixes(
        "inbox-unique-key", "fail", "ALTER TABLE pillarbox_inbox_event DROP CONSTRAINT pillarbox_inbox_event_pkey"
    )
    doctor.assert_detects_and_fixes(
        "inbox-unique-key", "warn", "ALTER TABLE pillarbox_inbox_event ALTER event_id TYPE varchar(100)"
    )
    doctor.assert_detects_and_fixes("sequence-cache", "fail", "ALTER SEQUENCE pillarbox_a_event_id_seq CACHE 20")
    trigger = (
        "BEFORE UPDATE ON pillarbox_a_partition FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()"
    )
    doctor.assert_detects_and_fixes("fencing", "warn", f'CREATE TRIGGER "100% quiet" {trigger}')
    doctor.execute("CREATE PUBLICATION other FOR TABLE pillarbox_a_event")
    doctor.assert_verdict("relays", "fail", "the publication other")
    with doctor.engine.begin() as connection:
        doctor.outbox.add_all(connection, [Event({}, type="placed")] * 1_001, to="orders")
    doctor.assert_verdict("small-transactions", "warn", "1,001 events")
    doctor.execute("CREATE TABLE django_migrations (id INT PRIMARY KEY)")
    assert "transaction.atomic()" in doctor.assert_verdict("small-transactions", "warn").evidence[0].fix
    doctor.engine.dispose()


@on("mysql", *OTHERS)
@pytest.mark.long
def test_changes_to_prefixed_mysql_tables_are_detected_and_fixed(database_url: str) -> None:
    doctor = DoctorHarness(database_url, "a_")
    doctor.assert_detects_and_fixes(
        "unique-event-id", "fail", "ALTER TABLE pillarbox_a_event DROP INDEX pillarbox_a_event_event_id"
    )
    doctor.assert_detects_and_fixes("indexes", "fail", "ALTER TABLE pillarbox_a_ready DROP PRIMARY KEY")
    doctor.assert_detects_and_fixes("inbox-unique-key", "fail", "ALTER TABLE pillarbox_inbox_event DROP PRIMARY KEY")
    doctor.assert_detects_and_fixes(
        "inbox-unique-key", "warn", "ALTER TABLE pillarbox_inbox_event CONVERT TO CHARACTER SET utf8mb4"
    )
    doctor.assert_detects_and_fixes(
        "fencing", "warn", "CREATE TRIGGER t BEFORE UPDATE ON pillarbox_a_partition FOR EACH ROW SET NEW.token = 0"
    )
    since = doctor.binlog_options()
    doctor.order(1)
    doctor.execute("ALTER TABLE orders ENGINE = MyISAM")
    doctor.apply_fix(doctor.assert_verdict("atomic-writes", "fail", "orders is MyISAM", **since))
    doctor.assert_verdict("atomic-writes", "pass", **since)
    doctor.settings["database"] += "?init_command=SET timestamp = 1600000000"
    doctor.assert_verdict("clocks", "warn", "behind this machine")
    doctor.engine.dispose()


@pytest.mark.long
@on("sqlite", "postgres", pytest.param("mysql", marks=pytest.mark.long), *OTHERS)
def test_operational_problems_are_detected(doctor: DoctorHarness) -> None:
    doctor.settings["retention"] = RetentionConfig(by_relay=True)
    shop = Shop(doctor.url, "")
    doctor.assert_verdict("inbox-in-use", "unknown")
    doctor.assert_verdict("backlog", "unknown", "no events are waiting")
    doctor.order(1, 2)
    doctor.assert_verdict("backlog", "warn", "No relay is running: 2 events affected")
    doctor.assert_verdict("relays", "fail")
    doctor.assert_verdict("leases", "fail", "No relay is running")
    shop.send_all()
    with doctor.engine.begin() as connection:
        insert_record(connection, "stock", "one")
    effect = (
        "INSERT INTO pillarbox_inbox_effect (effect_id, consumer, event_id, step, state, attempts, token, started_at)"
        f" VALUES ('a', 'stock', 'one', 'charge', 'unknown', 1, '', {LONG_AGO})"
    )
    for check, statement in {
        "inbox-in-use": f"UPDATE pillarbox_inbox_event SET applied_at = {LONG_AGO}",
        "pruning": f"UPDATE pillarbox_receipt SET sent_at = {LONG_AGO}",
        "external-effects": effect,
    }.items():
        doctor.assert_verdict(check, "pass")
        doctor.execute(statement)
        doctor.assert_verdict(check, "warn")
    doctor.assert_verdict("clocks", "pass")
    doctor.order(3, occurred_at=datetime.now(UTC) + timedelta(hours=1))
    doctor.assert_verdict("clocks", "warn", "a writer's clock is ahead")
    doctor.assert_verdict("dead-letters", "unknown", "no dead letter")
    shop.dead_letter_all()
    doctor.assert_verdict("dead-letters", "warn", "1 dead letter")
    doctor.execute("UPDATE pillarbox_partition SET crashes = 3 WHERE partition_no = 7")
    doctor.assert_verdict("leases", "fail", "crashed 3 times in a row")


@on("sqlite")
def test_the_doctor_writes_nothing(doctor: DoctorHarness) -> None:
    doctor.order(1)
    relay_for(doctor.url, "database").run(until_empty=True)
    doctor.order(2)
    with doctor.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        version = text("PRAGMA data_version")  # It changes whenever another connection commits a change.
        before = connection.scalar(version)
        assert not examine(Config(database=doctor.url, broker="database")).errors
        assert connection.scalar(version) == before


@on("sqlite")
def test_dead_letter_in_a_separate_inbox_is_reported_without_its_error(doctor: DoctorHarness, tmp_path: Path) -> None:
    inbox = DoctorHarness(f"sqlite:///{tmp_path / 'inbox.db'}")
    doctor.assert_verdict("parked-events", "pass", inbox=inbox.url)
    failure = Failure("KeyError: s3cret", 1, None)
    with inbox.engine.begin() as connection:
        parking.park(connection, "stock", [parking.NewEvent(1, "e-1", "orders", "0/0", "k", {}, b"{}", failure)])
    inbox.engine.dispose()
    doctor.assert_verdict("parked-events", "pass")
    result = doctor.assert_verdict("parked-events", "warn", "'stock' has 1 dead letter", inbox=inbox.url)
    assert "s3cret" not in repr(result)


@pytest.mark.long
@on("sqlite", "postgres", "mysql")
def test_pruning_is_unknown_until_there_is_evidence_of_a_pruner(doctor: DoctorHarness) -> None:
    doctor.settings["retention"] = RetentionConfig(by_relay=False)
    assert "pillarbox prune" in doctor.assert_verdict("pruning", "unknown").evidence[0].fix
    shop = Shop(doctor.url, "")
    shop.add_events(102)
    shop.send_all()
    doctor.assert_verdict("pruning", "unknown", "the oldest published event")
    doctor.execute("DELETE FROM pillarbox_receipt WHERE id = 1", "DELETE FROM pillarbox_event WHERE id = 1")
    doctor.assert_verdict("pruning", "unknown")  # A rollback leaves the same gap.
    doctor.execute("DELETE FROM pillarbox_receipt WHERE id <= 100", "DELETE FROM pillarbox_event WHERE id <= 100")
    doctor.assert_verdict("pruning", "pass", "no event before row 101")


@on_servers
def test_check_without_privileges_is_unknown_until_the_suggested_grant_is_run(doctor: DoctorHarness) -> None:
    since = doctor.binlog_options()
    doctor.order(1)
    own_checks = ("sequence-cache",) if doctor.postgres else ("atomic-writes", "fencing")
    with doctor.user() as (_, doctor.settings["database"]):
        for check in ("unique-event-id", "idle-locks", *own_checks):
            doctor.apply_fix(doctor.assert_verdict(check, "unknown", **since))
            doctor.assert_verdict(check, "pass", **since)


def test_the_grants_for_the_sequences_include_each_table_that_the_check_reads(postgres_url: str) -> None:
    doctor = DoctorHarness(postgres_url, "a_")
    with doctor.user() as (name, doctor.settings["database"]):
        doctor.execute(
            f"GRANT SELECT ON ALL TABLES IN SCHEMA public TO {name}",
            f"REVOKE SELECT ON pillarbox_a_publication FROM {name}",
        )
        doctor.apply_fix(doctor.assert_verdict("sequence-cache", "unknown"))
        doctor.assert_verdict("sequence-cache", "pass")


@pytest.mark.long
@on_servers
def test_read_only_user_gets_a_complete_report(doctor: DoctorHarness) -> None:
    doctor.order(1)
    with doctor.user() as (name, doctor.settings["database"]):
        for check, prefix in (("unique-event-id", "pillarbox_"), ("inbox-transaction", "pillarbox_inbox_")):
            result = doctor.run_check(check)
            assert all(line.startswith(f"GRANT SELECT ON {prefix}") for line in result.evidence[0].fix.split("\n"))
            doctor.apply_fix(result)
        report = examine(Config(**doctor.settings))
        if doctor.postgres:
            doctor.execute(f"REVOKE SELECT ON orders FROM {name}")
            assert "YOUR_BUSINESS_TABLE" in doctor.assert_verdict("atomic-writes", "unknown").evidence[0].fix
    assert not report.errors
    assert {"replicas", "idle-locks"} <= {result.name for result in report.with_verdict(Verdict.UNKNOWN)}


@on_servers
def test_suggested_grants_are_sufficient_for_writer_relay_and_consumer(doctor: DoctorHarness) -> None:
    broker = doctor.settings["broker"] = "database"
    with doctor.user() as writer, doctor.user() as relay, doctor.user() as reader:
        roles = {"writer": writer[0], "relay": relay[0], "consumer": reader[0]}
        result = doctor.assert_verdict("privileges", "fail", roles=roles)
        doctor.apply_fix(result)
        doctor.execute(f"GRANT DELETE ON pillarbox_ready TO {writer[0]}")
        doctor.apply_fix(doctor.assert_verdict("privileges", "warn", "more privileges", roles=roles))
        doctor.assert_verdict("privileges", "pass", roles=roles)

        engine = create_engine(writer[1])
        with engine.begin() as connection:
            doctor.add(connection, 1)
        engine.dispose()
        consumer = Consumer("stock", database=reader[1], broker=broker, sources=["orders"])

        @consumer.on("placed")
        def handle(event: Received, connection: Connection) -> None: ...

        running_relay = relay_for(relay[1], broker)
        with running_relay.running(), consumer.start(timeout=0) as running:
            running.wait_until(lambda: running.stats.applied and running_relay.stats.sent, timeout=60)
            for check in ("relays", "leases", "broker-confirms"):
                doctor.assert_verdict(check, "pass", within=30)
    doctor.execute("UPDATE pillarbox_receipt SET broker_offset = NULL")
    doctor.assert_verdict("broker-confirms", "warn", "0 of the newest 1")
    with doctor.engine.connect() as connection:
        doctor.assert_verdict("privileges", "warn", roles={"relay": connection.scalar(text("SELECT CURRENT_USER"))})


@on_servers
def test_a_writer_that_cannot_move_an_overtaken_event_gets_the_grant(doctor: DoctorHarness) -> None:
    with doctor.user() as (name, _):
        doctor.apply_fix(doctor.assert_verdict("privileges", "fail", roles={"writer": name}))
        doctor.execute(f"REVOKE UPDATE ON pillarbox_ready FROM {name}")
        doctor.execute(f"REVOKE {'UPDATE' if doctor.postgres else 'DELETE'} ON pillarbox_event FROM {name}")

        doctor.apply_fix(doctor.assert_verdict("privileges", "warn", "PB-037", roles={"writer": name}))
        doctor.assert_verdict("privileges", "pass", roles={"writer": name})


@on_servers
def test_a_consumers_privileges_are_checked_in_a_database_without_an_outbox(doctor: DoctorHarness) -> None:
    with doctor.user() as (name, _), fresh_database(doctor.url) as inbox_url:
        install(inbox_url, ["inbox"])
        doctor.settings["database"] = inbox_url
        doctor.assert_verdict("privileges", "fail", "lacks privileges", roles={"consumer": name})
        doctor.assert_verdict("privileges", "unknown", "only on an outbox", roles={"relay": name})


@pytest.mark.parametrize("database_name", ["mysql"], indirect=True)
def test_a_missing_user_is_reported_with_its_remedy(doctor: DoctorHarness) -> None:
    report = examine(Config(**doctor.settings), Options(only=["privileges"], roles={"consumer": "nobody"}))
    assert "Create the user `nobody`@`%` first" in report.errors[0].fix


@on_servers
def test_a_consumer_must_be_able_to_read_the_outbox_in_its_database(doctor: DoctorHarness) -> None:
    with doctor.user() as (name, _):
        result = doctor.assert_verdict("privileges", "fail", roles={"consumer": name})
    assert any("pillarbox_event" in evidence.fix for evidence in result.evidence)


@on_servers
def test_locked_table_affects_only_the_checks_that_read_it(doctor: DoctorHarness) -> None:
    with doctor.engine.connect() as connection:
        connection.execute(text(f"LOCK TABLE pillarbox_relay {'' if doctor.postgres else 'WRITE'}"))
        report = examine(Config(**doctor.settings), Options(only=["relays", "unique-event-id"]))
        connection.invalidate()
    assert [result.verdict for result in report.results] == ["pass", "unknown"]
    assert [error.code for error in report.errors] == ["PB-031"]


@on("postgres", "mysql")
def test_the_connections_that_a_deployment_needs_are_compared_with_the_limit(doctor: DoctorHarness) -> None:
    with doctor.engine.begin() as connection:
        for worker in range(8):
            Registration(f"web-{worker}", role="standby" if worker else "embedded").register(connection, FOREVER)
            for name in ("billing", "search", "stock"):
                heartbeats.write(connection, name, f"web-{worker}-{name}", heartbeats.Report())
    assert "need about 76 of" in evidence_text(
        examine(Config(**doctor.settings), Options(only=["connections"])).results[0]
    )

    in_django = partial(heartbeats.Report, all_atomic=False, any_atomic=False, borrows_without_transaction=True)
    with doctor.engine.begin() as connection:
        heartbeats.write(connection, "billing", "web-1-billing", in_django())
        heartbeats.write(connection, "search", "web-1-search", in_django())
        heartbeats.write(connection, "search", "web-2-search", in_django(workers=2))
    assert f"need about {76 + 15 + 2} of" in evidence_text(
        examine(Config(**doctor.settings), Options(only=["connections"])).results[0]
    )

    with doctor.engine.begin() as connection:
        heartbeats.write(connection, "stock", "web-0-stock", heartbeats.Report(workers=100_000))
    doctor.assert_verdict("connections", "warn", "need about 100,0")
