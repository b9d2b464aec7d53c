"""Pillarbox tables in the application's ``MetaData`` work with ``create_all``, ``drop_all`` and Alembic."""

import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
from alembic.operations import Operations
from alembic.runtime.migration import MigrationContext
from sqlalchemy import Column, Engine, Integer, MetaData, NullPool, Table, create_engine, inspect

from pillarbox import Event, Outbox, PillarboxError, relay_for, tables
from tests.support.brokers.memory_publisher import MemoryPublisher

pytestmark = pytest.mark.parametrize(
    ("database_name", "prefix"), [("sqlite", ""), ("postgres", "shop_"), ("mariadb", "")], indirect=["database_name"]
)


@pytest.fixture
def metadata(prefix: str) -> MetaData:
    metadata = MetaData(naming_convention={"pk": "pk_%(table_name)s"})
    Table("item", metadata, Column("id", Integer, primary_key=True))
    tables(metadata, table_prefix=prefix)
    tables(metadata, table_prefix=prefix)
    return metadata


def can_publish(engine: Engine, prefix: str) -> bool:
    with engine.begin() as connection:
        Outbox(table_prefix=prefix).add(connection, Event({}, type="item.created"), "items")
    relay = relay_for(engine, MemoryPublisher(), table_prefix=prefix)
    relay.run(until_empty=True)
    return relay.stats.sent == 1


@pytest.mark.matrix("once")
def test_create_all_builds_an_outbox_that_survives_emptying_and_drop_all_removes_it(
    database_url: str, metadata: MetaData, prefix: str
) -> None:
    engine = create_engine(database_url, poolclass=NullPool)
    metadata.create_all(engine)
    assert can_publish(engine, prefix)
    metadata.create_all(engine)
    with engine.begin() as connection:
        emptied = {table.name for table in metadata.sorted_tables if connection.execute(table.delete()).rowcount}
    assert emptied == {f"pillarbox_{prefix}{name}" for name in ("event", "receipt", "stats", "state")}
    assert can_publish(engine, prefix)
    metadata.drop_all(engine)
    assert inspect(engine).get_table_names() + inspect(engine).get_view_names() == []


def test_a_create_all_that_fails_leaves_no_table_without_its_keys(
    database_url: str, metadata: MetaData, prefix: str
) -> None:
    engine = create_engine(database_url, poolclass=NullPool)
    invalid_table = Table("zoo", metadata, Column("id", Integer), sqlalchemy.CheckConstraint("no sense"))
    with pytest.raises(sqlalchemy.exc.DBAPIError):
        metadata.create_all(engine)
    metadata.remove(invalid_table)
    assert set(inspect(engine).get_table_names()) <= {"item"}
    with engine.begin() as connection:  # simulate a kill between creating the table and its keys
        connection.execute(sqlalchemy.schema.CreateTable(metadata.tables["pillarbox_inbox_event"]))
    with pytest.raises(PillarboxError, match="no primary key"):
        metadata.create_all(engine)


@pytest.mark.long
def test_autogenerate_emits_one_install_and_then_nothing_until_the_revision_changes(
    database_url: str, metadata: MetaData, prefix: str
) -> None:
    engine = create_engine(database_url, poolclass=NullPool)
    with engine.begin() as connection:
        context = MigrationContext.configure(connection)
        script = produce_migrations(context, metadata)
        up, down = render_python_code(script.upgrade_ops), render_python_code(script.downgrade_ops)
        assert "pillarbox_" not in up + down
        exec(f"if True:\n    {up}", {"op": Operations(context), "sa": sqlalchemy})
    assert can_publish(engine, prefix)
    with engine.begin() as connection:
        assert compare_metadata(MigrationContext.configure(connection), metadata) == []
        connection.exec_driver_sql("DELETE FROM pillarbox_inbox_revision")
        assert [difference[0] for difference in compare_metadata(MigrationContext.configure(connection), metadata)] == [
            "install_pillarbox"
        ]
