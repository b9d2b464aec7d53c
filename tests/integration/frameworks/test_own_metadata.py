"""Our tables in the application's metadata: its create_all, drop_all and Alembic."""

import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
from alembic.operations import Operations
from alembic.runtime.migration import MigrationContext
from sqlalchemy import Column, Engine, Integer, MetaData, NullPool, Table, create_engine, inspect

from pillarbox import Event, Outbox, PillarboxError, relay_for, tables

pytestmark = pytest.mark.parametrize(
    ("database_name", "prefix"), [("sqlite", ""), ("postgres", "shop_"), ("mariadb", "")], indirect=["database_name"]
)


@pytest.fixture
def metadata(prefix: str) -> MetaData:
    found = MetaData(naming_convention={"pk": "pk_%(table_name)s"})
    Table("item", found, Column("id", Integer, primary_key=True))
    tables(found, table_prefix=prefix)
    tables(found, table_prefix=prefix)
    return found


def sends_one(engine: Engine, prefix: str) -> bool:
    with engine.begin() as connection:
        Outbox(table_prefix=prefix).add(connection, Event({}, type="item.created"), "items")
    relay = relay_for(engine, "memory:", table_prefix=prefix)
    relay.run(until_empty=True)
    return relay.stats.sent == 1


def test_create_all_gives_an_outbox_that_outlives_emptying_and_goes_with_drop_all(
    database_url: str, metadata: MetaData, prefix: str
) -> None:
    engine = create_engine(database_url, poolclass=NullPool)
    metadata.create_all(engine)
    assert sends_one(engine, prefix)
    metadata.create_all(engine)
    with engine.begin() as connection:
        emptied = {table.name for table in metadata.sorted_tables if connection.execute(table.delete()).rowcount}
    assert emptied == {f"{prefix}outbox_{name}" for name in ("event", "receipt", "stats", "incident")}
    assert sends_one(engine, prefix)
    metadata.drop_all(engine)
    assert inspect(engine).get_table_names() + inspect(engine).get_view_names() == []


def test_a_create_all_that_fails_leaves_no_table_without_its_keys(
    database_url: str, metadata: MetaData, prefix: str
) -> None:
    engine = create_engine(database_url, poolclass=NullPool)
    wrong = Table("zoo", metadata, Column("id", Integer), sqlalchemy.CheckConstraint("no sense"))
    with pytest.raises(sqlalchemy.exc.DBAPIError):
        metadata.create_all(engine)
    metadata.remove(wrong)
    assert set(inspect(engine).get_table_names()) <= {"item"}
    with engine.begin() as connection:  # what a kill at the worst moment leaves
        connection.execute(sqlalchemy.schema.CreateTable(metadata.tables["inbox_event"]))
    with pytest.raises(PillarboxError, match="no primary key"):
        metadata.create_all(engine)


def test_autogenerate_writes_one_install_and_then_nothing_until_the_next_release(
    database_url: str, metadata: MetaData, prefix: str
) -> None:
    engine = create_engine(database_url, poolclass=NullPool)
    with engine.begin() as connection:
        context = MigrationContext.configure(connection)
        script = produce_migrations(context, metadata)
        up, down = render_python_code(script.upgrade_ops), render_python_code(script.downgrade_ops)
        assert "outbox_" not in up + down
        exec(f"if True:\n    {up}", {"op": Operations(context), "sa": sqlalchemy})
    assert sends_one(engine, prefix)
    with engine.begin() as connection:
        assert compare_metadata(MigrationContext.configure(connection), metadata) == []
        connection.exec_driver_sql("UPDATE inbox_alembic SET version_num = '0'")
        assert [one[0] for one in compare_metadata(MigrationContext.configure(connection), metadata)] == [
            "install_pillarbox"
        ]
