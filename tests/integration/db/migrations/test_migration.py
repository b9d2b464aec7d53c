"""From older schemas to the newest and back, with events in flight, and by an `init` that is killed at each step."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pytest
from alembic.autogenerate import compare_metadata
from alembic.operations import Operations
from alembic.runtime.migration import MigrationContext
from sqlalchemy import Engine, event, inspect, text
from sqlalchemy.exc import DBAPIError

from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.db import engines
from pillarbox.db import status_view as view
from pillarbox.db.engines import relay_engine
from pillarbox.db.inspection import check_schema
from pillarbox.db.migrations.install import VERSION_TABLES, Part, ddl, downgrade, install, scripts
from pillarbox.db.schema import outbox_metadata
from pillarbox.errors import MigrationLockedError, SchemaMismatchError, TablesMissingError
from pillarbox.events.event import Event
from pillarbox.events.partitions import hash_of, partition_of
from pillarbox.ops.sql.inspect import overview
from pillarbox.outbox import Outbox
from pillarbox.relay.loop import RelayLoop
from pillarbox.relay.polling.store import PollingStore
from pillarbox_lab.conformance.store_world import Owner, hold_on, park
from tests.integration.db.migrations.test_install import on, run_script

pytestmark = pytest.mark.matrix("each_case_and_database")

AGO = {
    "postgresql": "clock_timestamp() - interval '1 minute'",
    "mysql": "UTC_TIMESTAMP(6) - INTERVAL 1 MINUTE",
    "sqlite": "strftime('%Y-%m-%d %H\\:%M\\:%f', 'now', '-1 minute')",
}
LATER = {
    "postgresql": "clock_timestamp() + interval '1 hour'",
    "mysql": "UTC_TIMESTAMP(6) + INTERVAL 1 HOUR",
    "sqlite": "strftime('%Y-%m-%d %H\\:%M\\:%f', 'now', '+1 hour')",
}
# The statements of the first release's writers and relays.
OLD_EVENT = (
    "INSERT INTO outbox_event (event_id, event_type, schema_version, aggregate_type, aggregate_id, event_key,"
    " occurred_at, headers, content_type, payload, destination, routing_key, more_destinations, recorded_at) VALUES"
    " (:name, 't', 1, NULL, NULL, :name, {now}, NULL, 'text/plain', :payload, 'orders', NULL, NULL, {now})"
)
OLD_READY = (
    "INSERT INTO outbox_ready (partition_no, id, destination_no, key_hash) SELECT :partition_no, id, 0, :key_hash"
    " FROM outbox_event WHERE event_id = :name"
)
OLD_PARKED = (
    "INSERT INTO outbox_parked (partition_no, key_hash, id, destination_no, state, due_at, attempts, error, error_at)"
    " SELECT partition_no, key_hash, id, destination_no, '{state}', {due}, 3, 'refused', {now} FROM outbox_ready"
    " WHERE id = (SELECT id FROM outbox_event WHERE event_id = :name)"
)


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    found = relay_engine(database_url)
    yield found
    found.dispose()


def old_schema(engine: Engine, revision: str, part: Part = "outbox") -> None:
    """The tables as an earlier release made them."""
    directory = scripts(part)
    options: dict[str, Any] = {
        "version_table": VERSION_TABLES[part],
        "transactional_ddl": False,
        "fn": lambda current, _context: directory._upgrade_revs(revision, current),
    }
    with engine.begin() as connection:
        context = MigrationContext.configure(connection, opts=options)
        context.run_migrations(op=Operations(context))
        if part == "outbox":
            connection.exec_driver_sql(view.create(engine.dialect.name, schema=int(revision), ranges=False))


def put(engine: Engine, name: str) -> None:
    """One event, as the first release writes it."""
    now, key_hash = AGO[engine.dialect.name], hash_of(name)
    with engine.begin() as connection:
        connection.execute(text(OLD_EVENT.format(now=now)), {"name": name, "payload": b"x"})
        connection.execute(
            text(OLD_READY), {"name": name, "key_hash": key_hash, "partition_no": partition_of(key_hash)}
        )


def run(engine: Engine, sql: str, **values: object) -> None:
    with engine.begin() as connection:
        connection.execute(text(sql), values)


def park_as(engine: Engine, name: str, state: str, due: str = "NULL") -> None:
    put(engine, name)
    run(engine, OLD_PARKED.format(state=state, due=due, now=AGO[engine.dialect.name]), name=name)
    run(engine, "DELETE FROM outbox_ready WHERE id = (SELECT id FROM outbox_event WHERE event_id = :name)", name=name)


def lease_row(engine: Engine, name: str, until: str) -> None:
    """As a relay of the first two schemas claims it."""
    run(
        engine,
        f"UPDATE outbox_ready SET leased_until = {until}, owner = 'old', token = 5, claims = 1"
        " WHERE id = (SELECT id FROM outbox_event WHERE event_id = :name)",
        name=name,
    )


def events_in_flight(engine: Engine) -> None:
    ago, later = AGO[engine.dialect.name], LATER[engine.dialect.name]
    for name in ("ready", "abandoned"):
        put(engine, name)
    lease_row(engine, "abandoned", ago)
    park_as(engine, "retry", "RETRY", ago)
    park_as(engine, "later", "RETRY", later)
    park_as(engine, "dead", "DEAD")
    run(
        engine,
        "INSERT INTO outbox_receipt (id, destination_no, sent_at, relay, token)"
        f" SELECT id, 0, {ago}, 'old', 4 FROM outbox_event WHERE event_id = 'dead'",
    )


IN_FLIGHT = {
    "ready": {"PENDING"},
    "abandoned": {"PENDING"},
    "retry": {"RETRY"},
    "later": {"RETRY"},
    "dead": {"DEAD", "SENT"},
}


def states(engine: Engine) -> dict[str, set[str]]:
    found: dict[str, set[str]] = {}
    with engine.connect() as connection:
        for name, state in connection.execute(text("SELECT event_id, status FROM outbox_status")):
            found.setdefault(name, set()).add(state)
    return found


def sent(engine: Engine) -> list[str]:
    """The ids of what a relay of this release sends now."""
    publisher = MemoryPublisher()
    RelayLoop(PollingStore(engine, relay_id="new", lease=60.0), publisher).run(until_empty=True)
    return sorted(one.event_id for one in publisher.arrived)


def differences(engine: Engine) -> list[Any]:
    def ours(_item: Any, name: str | None, kind: str, *_rest: Any) -> bool:
        return kind != "table" or name in outbox_metadata.tables

    with engine.connect() as connection:
        options = {"compare_type": True, "include_object": ours}
        return list(compare_metadata(MigrationContext.configure(connection, opts=options), outbox_metadata))


def one(engine: Engine, sql: str) -> Any:
    with engine.connect() as connection:
        return connection.execute(text(sql)).scalar_one()


def columns(engine: Engine, table: str) -> set[str]:
    return {column["name"] for column in inspect(engine).get_columns(table)}


# Up -------------------------------------------------------------------------------------------------------------------


def test_events_in_flight_of_the_first_schema_survive_the_upgrade_and_go_out(engine: Engine) -> None:
    old_schema(engine, "0001")
    events_in_flight(engine)
    assert states(engine) == IN_FLIGHT
    assert install(engine, ["outbox"]) == ["Migrated the outbox from 0001 to 0006."]
    assert differences(engine) == []
    assert states(engine) == IN_FLIGHT
    with engine.connect() as connection:
        meta = connection.execute(text("SELECT * FROM outbox_meta")).mappings().one()
        partitions = connection.scalars(text("SELECT partition_no FROM outbox_partition ORDER BY partition_no")).all()
        check_schema(connection)
    assert dict(meta) == {
        "one": 1,
        "schema_version": 3,
        "partitions": 16,
        "hash_name": "sha256-60",
        "mode": "polling",
        "lease": "partition",
    }
    assert partitions == list(range(16))
    assert sent(engine) == ["abandoned", "ready", "retry"]


@pytest.mark.parametrize("revision", ["0001", "0002"])
def test_rows_that_relays_have_leased_are_waited_for(engine: Engine, revision: str) -> None:
    """Another relay would send them at the same time, and the old ones would not find their columns any more."""
    old_schema(engine, revision)
    events_in_flight(engine)
    put(engine, "leased")
    lease_row(engine, "leased", LATER[engine.dialect.name])
    if revision == "0002":
        run(
            engine, "UPDATE outbox_partition SET low_watermark = 1000, recovery_max_id = 7, crashes = 1"
        )  # from an earlier time
        run(
            engine,
            "INSERT INTO outbox_relay (relay_id, alive_until, lease, version, host, started_at)"
            f" VALUES ('relay-7', {LATER[engine.dialect.name]}, 'row', '0.2', 'host', {AGO[engine.dialect.name]})",
        )
        with pytest.raises(MigrationLockedError, match=r"PB-009.*relay-7.*Stop them"):
            install(engine, ["outbox"])
        run(engine, "DELETE FROM outbox_relay")  # it was stopped, or its time is over
    with pytest.raises(MigrationLockedError, match=r"PB-009.*\(old\), for up to 3[56]\d\d s more.*Stop those relays"):
        install(engine, ["outbox"])
    assert states(engine) == IN_FLIGHT | {"leased": {"PROCESSING"}}, "nothing was touched"
    lease_row(engine, "leased", AGO[engine.dialect.name])
    assert install(engine, ["outbox"]) == [f"Migrated the outbox from {revision} to 0006."]
    assert one(engine, "SELECT MAX(low_watermark + recovery_max_id + crashes) FROM outbox_partition") == 0
    assert states(engine) == IN_FLIGHT | {"leased": {"PENDING"}}
    assert sent(engine) == ["abandoned", "leased", "ready", "retry"]


def test_a_living_relay_that_owns_partitions_goes_on_working_through_the_upgrade(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its statements are those of this release, on tables of the second schema; so are the states that it has made."""
    old_schema(engine, "0002")
    run(engine, "UPDATE outbox_meta SET lease = 'partition'")
    for name in ("dead", "behind", "retry", "ready", "later"):
        put(engine, name)
    run(engine, f"UPDATE outbox_ready SET key_hash = {hash_of('dead')}, partition_no = {partition_of(hash_of('dead'))}")
    park_as(engine, "scheduled", "SCHEDULED", LATER[engine.dialect.name])
    monkeypatch.setattr(engines, "SCHEMA_VERSION", 2)
    old = Owner(PollingStore(relay_engine(engine.url), relay_id="old", lease=60.0)).enter()
    monkeypatch.undo()
    dead, behind, retry, ready, later = old.read()
    old.settle(
        parked=[park(dead, "DEAD"), park(behind, "HELD"), park(retry, "RETRY", 0.0)], holds=[hold_on(dead, "dead")]
    )
    run(engine, "UPDATE outbox_partition SET low_watermark = 1")
    before = states(engine)
    assert install(engine, ["outbox"]) == ["Migrated the outbox from 0002 to 0006."]
    assert states(engine) == before
    assert one(engine, "SELECT MIN(low_watermark) FROM outbox_partition") == 1, "its marks are right"
    assert list(old.store.renew(60.0, old.leases)) == []
    put(engine, "from an old writer")
    assert old.settle(sent=[ready]).sent == 1
    assert {one.message.event_id for one in old.read()} == {"later", "from an old writer"}
    assert old.settle(sent=[later], freed=[]).sent == 1
    old.leave()
    old.store.close()
    run(engine, "UPDATE outbox_hold SET mode = 'drain'")  # somebody lets the key go on
    assert sent(engine) == ["behind", "from an old writer", "retry"]
    assert states(engine)["dead"] == {"DEAD"}
    assert states(engine)["scheduled"] == {"SCHEDULED"}


@on("postgres")
def test_a_ready_row_of_a_new_installation_takes_60_bytes(engine: Engine, database_url: str) -> None:
    """Columns that were dropped would cost 8 more for ever."""
    for create in (
        lambda: install(engine, ["outbox"]),
        lambda: run_script(database_url, ddl("postgresql", ["outbox"])),
    ):
        create()
        put(engine, "small")
        assert one(engine, "SELECT pg_column_size(r.*) FROM outbox_ready r") == 60
        run(engine, "DROP SCHEMA public CASCADE")
        run(engine, "CREATE SCHEMA public")


# Back -----------------------------------------------------------------------------------------------------------------


def parked_in_every_way(engine: Engine) -> None:
    ago, later = AGO[engine.dialect.name], LATER[engine.dialect.name]
    put(engine, "ready")
    for name, state, due in (
        ("retry", "RETRY", later),
        ("held", "HELD", "NULL"),
        ("scheduled", "SCHEDULED", later),
        ("discarded", "DISCARDED", "NULL"),
        ("dead", "DEAD", "NULL"),
    ):
        park_as(engine, name, state, due)
    run(
        engine,
        "INSERT INTO outbox_hold (partition_no, key_hash, destination_hash, mode, head_id, since, destination, reason)"
        f" VALUES (1, 17, 5, 'dead', 1, {ago}, 'orders', 'refused')",
    )


def test_who_could_read_the_view_before_a_migration_can_afterwards(postgres_url: str) -> None:
    engine = relay_engine(postgres_url)
    install(engine, ["outbox"])
    with engine.begin() as connection:
        connection.exec_driver_sql("GRANT SELECT ON outbox_status TO pg_monitor")
    downgrade(engine, "0004")
    install(engine, ["outbox"])
    with engine.begin() as connection:
        assert connection.scalar(text("SELECT has_table_privilege('pg_monitor', 'outbox_status', 'SELECT')"))
    engine.dispose()


def test_the_way_back_to_the_second_schema_changes_no_event(engine: Engine) -> None:
    install(engine, ["outbox"])
    parked_in_every_way(engine)
    before = states(engine)
    assert downgrade(engine, "0002") == "Took the outbox back from 0006 to 0002."
    assert states(engine) == before
    assert one(engine, "SELECT schema_version FROM outbox_meta") == 2
    lease_row(engine, "ready", LATER[engine.dialect.name])  # as its relays may, when they are told to lease rows
    assert states(engine)["ready"] == {"PROCESSING"}
    lease_row(engine, "ready", AGO[engine.dialect.name])
    assert install(engine, ["outbox"]) == ["Migrated the outbox from 0002 to 0006."]
    assert differences(engine) == []
    assert states(engine) == before


def test_the_way_back_makes_retries_of_what_the_first_schema_does_not_know(engine: Engine) -> None:
    install(engine, ["outbox"])
    parked_in_every_way(engine)
    assert downgrade(engine, "0001") == "Took the outbox back from 0006 to 0001."
    assert {name: state for name, (state,) in states(engine).items()} == {
        "ready": "PENDING",
        "retry": "RETRY",
        "held": "RETRY",
        "scheduled": "RETRY",
        "discarded": "DEAD",
        "dead": "DEAD",
    }
    assert not set(inspect(engine).get_table_names()) & {"outbox_partition", "outbox_hold", "outbox_relay"}
    assert not columns(engine, "outbox_parked") & {"claims", "destination_hash"}
    assert columns(engine, "outbox_ready") >= {"leased_until", "owner", "token"}
    assert one(engine, "SELECT schema_version FROM outbox_meta") == 1
    put(engine, "written by the old release")
    assert downgrade(engine, "0001") == "The outbox is at revision 0001; nothing to take back."
    assert install(engine, ["outbox"]) == ["Migrated the outbox from 0001 to 0006."]
    assert differences(engine) == []
    assert sent(engine) == ["held", "ready", "written by the old release"]


# Killed half-way ------------------------------------------------------------------------------------------------------


@on("sqlite", "postgres", "mysql", "mysql57", "mariadb102")
def test_an_upgrade_or_a_way_back_that_is_killed_at_each_statement_is_finished_by_the_next_one(engine: Engine) -> None:
    old_schema(engine, "0001")
    events_in_flight(engine)
    assert until_done(engine, lambda: install(engine, ["outbox"])) > 8
    assert differences(engine) == []
    assert one(engine, "SELECT count(*) FROM outbox_partition") == 16
    assert states(engine) == IN_FLIGHT
    assert until_done(engine, lambda: [downgrade(engine, "0001")]) > 7
    assert one(engine, "SELECT schema_version FROM outbox_meta") == 1
    assert not inspect(engine).has_table("outbox_hold")
    assert states(engine) == IN_FLIGHT


class Killed(Exception):
    pass


def until_done(engine: Engine, work: Callable[[], Sequence[str]]) -> int:
    """Run it again and again, each time killed one changing statement later; returns how often."""
    for kills in range(60):
        with killed_after(engine, kills):
            try:
                work()
            except Killed:
                continue
            return kills
    raise AssertionError("it never ends")


@contextmanager
def killed_after(engine: Engine, statements: int) -> Iterator[None]:
    left = [statements]

    def count(_connection: Any, _cursor: Any, statement: str, *_rest: Any) -> None:
        if statement.lstrip().split(" ", 1)[0].upper() in ("CREATE", "ALTER", "DROP", "INSERT", "UPDATE"):
            left[0] -= 1
            if left[0] < 0:
                raise Killed

    event.listen(engine, "before_cursor_execute", count)
    try:
        yield
    finally:
        event.remove(engine, "before_cursor_execute", count)


@on("mysql", "sqlite")
def test_init_after_a_way_back_that_was_killed_says_that_it_must_be_finished_first(engine: Engine) -> None:
    install(engine, ["outbox"])
    run(engine, "DROP VIEW outbox_status")
    run(engine, "DROP TABLE outbox_relay")
    with pytest.raises(SchemaMismatchError, match=r"PB-007.*--downgrade.*did not finish"):
        install(engine, ["outbox"])
    assert downgrade(engine, "0001").startswith("Took the outbox back")


@on("mysql", "sqlite")
def test_an_init_that_was_killed_before_the_view_was_there_is_finished_by_the_next_one(engine: Engine) -> None:
    install(engine, ["outbox"])
    run(engine, "DROP VIEW outbox_status")
    install(engine, ["outbox"])
    assert one(engine, "SELECT count(*) FROM outbox_status") == 0


@on("sqlite", "postgres", "mysql")
def test_a_foreign_table_with_a_name_of_the_second_schema_stops_the_upgrade(engine: Engine) -> None:
    old_schema(engine, "0001")
    run(engine, "CREATE TABLE outbox_relay (name VARCHAR(10) PRIMARY KEY)")
    with pytest.raises(SchemaMismatchError, match=r"outbox_relay already.*host"):
        install(engine, ["outbox"])
    assert one(engine, "SELECT schema_version FROM outbox_meta") == 1


def test_old_tables_and_a_new_release_refuse_each_other_clearly(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    old_schema(engine, "0001")
    with (
        engine.connect() as connection,
        pytest.raises(SchemaMismatchError, match=r"version 1, this release works with 3"),
    ):
        check_schema(connection)
    with engine.connect() as connection, pytest.raises(SchemaMismatchError, match=r"PB-007.*init"):
        Outbox(engine).add(connection, Event({}, type="t"), to="orders")
    install(engine, ["outbox"])
    monkeypatch.setattr(engines, "SCHEMA_VERSION", 1)
    with (
        engine.connect() as connection,
        pytest.raises(SchemaMismatchError, match=r"version 3, this release works with 1"),
    ):
        check_schema(connection)


def test_writers_of_the_first_release_keep_working_on_the_new_tables(engine: Engine) -> None:
    install(engine, ["outbox"])
    put(engine, "from an old writer")
    park_as(engine, "parked by an old relay", "RETRY", AGO[engine.dialect.name])
    assert sent(engine) == ["from an old writer", "parked by an old relay"]


@on("sqlite", "postgres", "mysql")
def test_nothing_is_taken_back_under_living_relays(engine: Engine) -> None:
    with pytest.raises(TablesMissingError):
        downgrade(engine, "0001")
    install(engine, ["outbox"])
    later = LATER[engine.dialect.name]
    run(
        engine,
        f"INSERT INTO outbox_relay (relay_id, alive_until, lease, version, host, started_at)"
        f" VALUES ('relay-7', {later}, 'partition', '0.2', 'host', {later})",
    )
    with pytest.raises(MigrationLockedError, match=r"PB-009.*relay-7.*[Ss]top them"):
        downgrade(engine, "0001")
    with pytest.raises(SchemaMismatchError, match="'0099'"):
        downgrade(engine, "0099")
    run(engine, f"UPDATE outbox_relay SET alive_until = {AGO[engine.dialect.name]}")
    assert downgrade(engine, "0001").startswith("Took the outbox back")


@pytest.mark.parametrize("since", ["0001", "0002"])
def test_the_printed_upgrade_runs_as_it_is_on_old_tables(
    engine: Engine, database_url: str, database_name: str, since: str
) -> None:
    old_schema(engine, since)
    put(engine, "in flight")
    name = "mariadb" if database_name.startswith("mariadb") else engine.dialect.name
    script = ddl(name, ["outbox"], since=since)
    assert "outbox_event (" not in script
    engine.dispose()
    run_script(database_url, script)
    assert install(engine, ["outbox"]) == ["The outbox is up to date (revision 1)."]
    assert differences(engine) == []
    assert sent(engine) == ["in flight"]


WRONG = (
    "INSERT INTO outbox_ready (partition_no, id, destination_no, key_hash) VALUES ({partition_no}, 5000, 0, {key_hash})"
)


@on("postgres", "mysql", "mariadb", "mariadb102")
def test_the_server_refuses_a_writer_with_another_number_of_partitions_or_another_hash(engine: Engine) -> None:
    install(engine, ["outbox"])
    for partition_no, key_hash in ((23, 23), (7, 24), (1, -1)):
        with pytest.raises(DBAPIError, match="outbox_ready_partition"):
            run(engine, WRONG.format(partition_no=partition_no, key_hash=key_hash))
    run(engine, WRONG.format(partition_no=7, key_hash=23))


@on("sqlite", "mysql57")
def test_where_the_server_cannot_refuse_them_misplaced_rows_are_counted(engine: Engine) -> None:
    install(engine, ["outbox"])
    put(engine, "right")
    run(engine, WRONG.format(partition_no=23, key_hash=23))
    with engine.connect() as connection:
        counts = overview(connection).counts
    assert (counts["PENDING"], counts["MISPLACED"]) == (1, 1)


def test_rows_that_stand_in_a_wrong_partition_are_put_right_by_the_upgrade(engine: Engine) -> None:
    if engine.dialect.name == "sqlite":
        pytest.skip("SQLite cannot add a constraint")
    old_schema(engine, "0001")
    put(engine, "moved")
    run(engine, "UPDATE outbox_ready SET partition_no = 99")
    install(engine, ["outbox"])
    assert one(engine, "SELECT partition_no FROM outbox_ready") == partition_of(hash_of("moved"))


@on("postgres", "mysql", "mariadb102")
def test_a_writer_that_knows_an_old_number_of_partitions_is_told_to_start_again(engine: Engine) -> None:
    """The number was changed, with the constraint, while this one ran."""
    install(engine, ["outbox"])
    outbox = Outbox(engine)
    with engine.begin() as connection:
        outbox.add(connection, Event({}, type="t", key="a"), to="orders")
    run(engine, "DELETE FROM outbox_ready")
    drop = (
        "CHECK" if engine.dialect.name == "mysql" and not getattr(engine.dialect, "is_mariadb", False) else "CONSTRAINT"
    )
    run(engine, f"ALTER TABLE outbox_ready DROP {drop} outbox_ready_partition")
    check = "ADD CONSTRAINT outbox_ready_partition CHECK (partition_no = MOD(key_hash, 64))"
    run(engine, f"ALTER TABLE outbox_ready {check}")
    run(engine, "UPDATE outbox_meta SET partitions = 64")
    run(engine, "INSERT INTO outbox_partition (partition_no) VALUES (63)")
    key = next(str(n) for n in range(100) if hash_of(str(n)) % 64 >= 16)
    with engine.connect() as connection, pytest.raises(SchemaMismatchError, match=r"PB-007.*partitions.*[Rr]estart"):
        outbox.add(connection, Event({}, type="t", key=key), to="orders")
    with engine.begin() as connection:
        Outbox().add(connection, Event({}, type="t", key=key), to="orders")
    run(engine, "UPDATE outbox_partition SET partition_no = :number WHERE partition_no = 63", number=hash_of(key) % 64)
    assert [*states(engine).values()].count({"PENDING"}) == 1, "and not ORPHAN, too"
