"""Dropping whole partitions of tables that are partitioned by RANGE (id). See docs/operations/retention.md."""

import re

import pytest
from sqlalchemy import Engine

from pillarbox.db.connections.engines import Timeouts, relay_engine
from pillarbox.db.migrations.install import install
from pillarbox.errors import DatabaseBusyError, UnsupportedPartitioningError
from pillarbox.retention.partitions import drop_partitions
from pillarbox.retention.policy import RetentionPeriods
from pillarbox.retention.pruner import Pruner, PruneSettings
from pillarbox_lab.conformance.store_harness import event
from tests.integration.retention.event_specs import DAY, EventSpec, event_ids, insert_events, receipt_ids
from tests.paths import ROOT
from tests.pruning import run
from tests.sql_outbox import SqlOutbox

RETENTION_GUIDE = (ROOT / "docs" / "operations" / "retention.md").read_text(encoding="utf-8")
WEEK = RetentionPeriods(sent=7 * DAY)

pytestmark = [pytest.mark.services, pytest.mark.matrix("each_case_on_mysql_and_postgres")]
on_postgres_and_mysql = pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)


def partitioning_statements(dialect: str) -> list[str]:
    """Return the documented statements, with partitions of 10 row IDs instead of 10 million."""
    match = re.search(rf"```sql\n-- {dialect}: partitions\n(.*?)```", RETENTION_GUIDE, re.DOTALL)
    assert match
    script = re.sub(r"(\d)0000000\b", r"\g<1>0", match[1])
    return [statement.strip() for statement in re.sub(r"--.*", "", script).split(";") if statement.strip()]


@pytest.fixture
def outbox(database_url: str):
    outbox = SqlOutbox(database_url)
    for statement in partitioning_statements("PostgreSQL" if outbox.dialect == "postgresql" else "MySQL"):
        with outbox.engine.begin() as connection:
            connection.exec_driver_sql(statement.replace("%", "%%"))
    install(outbox.engine, ["outbox"])
    yield outbox
    outbox.close()


@pytest.fixture
def engine(outbox: SqlOutbox):
    engine = relay_engine(outbox.url, pool_size=3, timeouts=Timeouts(lock=1))
    yield engine
    engine.dispose()


@on_postgres_and_mysql
def test_partitioned_outbox_publishes_and_prunes_normally(outbox: SqlOutbox, engine: Engine) -> None:
    ids = outbox.add([event(key=f"key-{n}") for n in range(25)])
    assert len(set(ids)) == 25
    relay = outbox.relay()
    assert relay.settle(sent=relay.read()).sent == 25
    with outbox.engine.begin() as connection:
        counted = connection.exec_driver_sql("SELECT COUNT(*) FROM outbox_status WHERE status = 'SENT'").scalar_one()
    assert counted == 25
    pruner = Pruner(engine, PruneSettings(RetentionPeriods(sent=0)))
    run(pruner)
    assert pruner.removed == 24
    assert event_ids(outbox) == receipt_ids(outbox) == {max(ids)}


@on_postgres_and_mysql
def test_only_fully_published_partitions_are_dropped(outbox: SqlOutbox, engine: Engine) -> None:
    specs = [EventSpec(["SENT", "SENT"], [60, 60]) for _ in range(45)]
    specs[24].deliveries[1] = "RETRY"  # in the third partition: 20 to 29
    insert_events(outbox, specs)
    assert [spec.number for spec in specs] == list(range(1, 46))
    predicted = [(partition.low, partition.high) for partition in drop_partitions(engine, WEEK, dry_run=True)]
    assert len(event_ids(outbox)) == 45
    dropped = [(partition.table, partition.low, partition.high) for partition in drop_partitions(engine, WEEK)]
    assert predicted == [(0, 10), (10, 20)]
    assert dropped == [(table, low, low + 10) for table in ("outbox_event", "outbox_receipt") for low in (0, 10)]
    assert event_ids(outbox) == receipt_ids(outbox) == set(range(20, 46))
    assert list(drop_partitions(engine, WEEK)) == []


@on_postgres_and_mysql
def test_partitions_with_the_highest_id_or_recent_events_are_kept(outbox: SqlOutbox, engine: Engine) -> None:
    specs = [EventSpec(["SENT"], [60]) for _ in range(15)]
    specs[3].days = [2]
    insert_events(outbox, specs)
    assert list(drop_partitions(engine, WEEK)) == []
    specs[3].days = [60]
    with outbox.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE outbox_receipt SET sent_at = '2020-01-01'")
    assert [(partition.low, partition.high) for partition in drop_partitions(engine, RetentionPeriods(sent=7 * DAY))][
        :1
    ] == [(0, 10)]
    assert event_ids(outbox) == set(range(10, 16))


@on_postgres_and_mysql
def test_partition_with_a_late_commit_is_not_dropped(outbox: SqlOutbox, engine: Engine) -> None:
    """The open transaction locks the table, so the first attempt times out. The second attempt sees the new row."""
    specs = [EventSpec(["SENT"], [60]) for _ in range(25)]
    insert_events(outbox, specs)
    columns = "event_id, event_type, schema_version, destination, content_type, payload, occurred_at, recorded_at"
    with outbox.engine.begin() as connection:
        connection.exec_driver_sql("DELETE FROM outbox_event WHERE id = 5")
        connection.exec_driver_sql("DELETE FROM outbox_receipt WHERE id = 5")
    with outbox.engine.connect() as late:
        late.exec_driver_sql(
            f"INSERT INTO outbox_event (id, {columns})"
            " VALUES (5, 'late', 'x', 1, 't', 'c', 'p', '2020-01-01', '2020-01-01')"
        )
        with pytest.raises(DatabaseBusyError):
            list(drop_partitions(engine, WEEK))
        late.commit()
    assert list(drop_partitions(engine, WEEK)) == []
    assert 5 in event_ids(outbox)


@pytest.mark.parametrize("database_name", ["postgres", "mysql", "sqlite"], indirect=True)
def test_tables_without_partitions_are_rejected(database_url: str) -> None:
    outbox = SqlOutbox(database_url)
    with pytest.raises(UnsupportedPartitioningError):
        list(drop_partitions(outbox.engine, WEEK))
    outbox.close()
