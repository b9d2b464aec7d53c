"""What the servers' manuals say that a trigger changes or misses. Each case works, or its installation is refused."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from sqlalchemy import Column, Integer, String, create_engine, text
from sqlalchemy.orm import DeclarativeBase

from pillarbox import Event, Pillarbox, PillarboxError
from pillarbox.core.rows.installation import require_triggers
from pillarbox.db.markers import Priority
from services.waiting import wait_until
from tests.support.databases.migrations import on_databases
from tests.support.outbox.catalog import ROUTES, Base, Catalog, create_builder
from tests.support.outbox.shop import open_engine

pytestmark = pytest.mark.matrix("each_case_and_database")


@on_databases("sqlite", "postgres", "mysql", "mariadb")
def test_the_writer_gets_its_own_insert_id_and_row_count(catalog: Catalog) -> None:
    last_id = {"postgresql": "lastval()", "mysql": "LAST_INSERT_ID()", "sqlite": "last_insert_rowid()"}
    catalog.execute("DELETE FROM tags")
    with catalog.engine.begin() as connection:
        assert connection.execute(text("INSERT INTO tags (name) VALUES ('own')")).rowcount == 1
        reported = connection.scalar(text(f"SELECT {last_id[catalog.engine.name]}"))
        assert reported == connection.scalar(text("SELECT id FROM tags"))


@on_databases("mysql", "mysql57")
def test_a_write_under_lock_tables_is_published(catalog: Catalog) -> None:
    catalog.execute("LOCK TABLES products WRITE", "UPDATE products SET name = 'locked'", "UNLOCK TABLES")
    catalog.assert_exact()


@on_databases("mysql")
def test_a_table_without_transactions_is_refused(create_catalog: Callable[..., Catalog]) -> None:
    catalog = create_catalog(depends_on=[])
    catalog.execute("DROP TABLE reviews", "CREATE TABLE reviews (id INT, product_id INT, stars INT) ENGINE=MyISAM")
    with pytest.raises(PillarboxError, match=r"PB-210.*reviews.*MyISAM") as refusal:
        create_catalog()

    assert "ALTER TABLE `reviews` ENGINE=InnoDB" in refusal.value.fix


@on_databases("postgres")
def test_the_children_of_an_inherited_table_are_watched(catalog: Catalog) -> None:
    catalog.execute(
        "CREATE TABLE outlet () INHERITS (products)",
        "CREATE TABLE clearance () INHERITS (outlet)",
        "INSERT INTO clearance (id, name) VALUES (50, 'old')",
    )
    with pytest.raises(PillarboxError, match=r"PB-210.*clearance, outlet"):
        require_triggers(catalog.builder)

    catalog.box.install()
    catalog.assert_exact()
    for statement in ("UPDATE products SET name = 'renamed' WHERE id = 50", "TRUNCATE clearance"):
        catalog.execute(statement)
        catalog.assert_exact()


@on_databases("postgres")
def test_a_connection_keeps_marking_rows_after_the_keys_type_has_changed(catalog: Catalog) -> None:
    catalog.execute("UPDATE reviews SET stars = 1", "ALTER TABLE reviews ALTER product_id TYPE bigint")
    catalog.assert_exact()
    catalog.execute("UPDATE reviews SET product_id = 2", "INSERT INTO reviews VALUES (2, 1, 4)")
    assert catalog.builder.find_priorities() == {Priority.LIVE}
    catalog.assert_exact()


@on_databases("postgres", "mysql", "mariadb")
def test_after_a_watched_column_is_dropped_a_write_succeeds_and_requests_a_check(catalog: Catalog) -> None:
    catalog.execute("DROP TABLE reviews", "CREATE TABLE reviews (id INT PRIMARY KEY, product_id INT, stars INT)")
    catalog.box.install()
    catalog.execute("INSERT INTO reviews VALUES (1, 1, 1)", "ALTER TABLE reviews DROP COLUMN product_id")
    catalog.execute("DELETE FROM pillarbox_marker")
    catalog.execute(
        "INSERT INTO reviews VALUES (2, 2)", "UPDATE reviews SET stars = 3", "DELETE FROM reviews WHERE id = 1"
    )
    assert catalog.execute("SELECT * FROM reviews") == [(2, 3)]
    assert catalog.builder.find_priorities() == {Priority.REQUEST}


@on_databases("postgres")
def test_a_write_with_a_two_phase_commit_is_published(catalog: Catalog) -> None:
    with catalog.engine.connect() as connection, connection.begin_twophase() as transaction:
        connection.execute(text("UPDATE products SET name = 'prepared'"))
        transaction.prepare()
    catalog.assert_exact()


@on_databases("postgres", "mysql")
def test_the_longest_names_work(database_url: str) -> None:
    class Base(DeclarativeBase):
        pass

    class Row(Base):
        __tablename__ = "t" * 63
        id = Column("k" * 63, Integer, primary_key=True)
        note = Column("n" * 63, String(10))

    engine = open_engine(database_url)
    box = Pillarbox(engine, broker="database", routes=ROUTES)
    box.publish(Row, lambda row, deleted: Event({}, type="changed"), name="p" * 100, ignore=[Row.note])
    Base.metadata.create_all(engine)
    box.install()
    with engine.begin() as connection:
        connection.execute(text(f"INSERT INTO {Row.__tablename__} VALUES (1, 'a')"))

    assert Priority.LIVE in create_builder(box, engine).find_priorities()
    engine.dispose()


@on_databases("postgres", "mysql")
def test_a_relay_on_a_serializable_engine_neither_fails_nor_blocks_a_write(catalog: Catalog) -> None:
    engine = create_engine(catalog.url, isolation_level="SERIALIZABLE")
    builder = create_builder(catalog.box, engine)
    with ThreadPoolExecutor(1) as pool, engine.connect() as slow, engine.connect() as quick:
        # This order is serializable, unless a third transaction reads the markers in between.
        slow.execute(text("SELECT * FROM tags" if engine.name == "postgresql" else "UPDATE reviews SET stars = 1"))
        quick.execute(text("UPDATE tags SET name = 'quick'"))
        quick.commit()

        building = pool.submit(builder.build_all)
        wait_until(building.done, 30)
        slow.execute(text("UPDATE products SET name = 'slow' WHERE id = 2"))
        slow.commit()

    engine.dispose()
    assert building.result()
    catalog.assert_exact()


@on_databases("postgres")
def test_the_builder_waits_for_no_table_that_a_migration_has_locked(
    catalog: Catalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    catalog.execute("UPDATE products SET name = 'new'")
    own_tables = [f"pillarbox_{name} IN SHARE MODE" for name in ("marker", "ledger", "event", "ready")]
    for table in (*Base.metadata.tables, *own_tables):
        with ThreadPoolExecutor(1) as pool, catalog.engine.begin() as migration:
            migration.execute(text(f"LOCK TABLE {table}"))
            assert "PB-009" in str(pool.submit(catalog.builder.build, Priority.LIVE).exception(30)), table

    with catalog.engine.connect() as migration:  # A command tries again.
        migration.execute(text("LOCK TABLE reviews"))
        clock = SimpleNamespace(monotonic=lambda: 0.0, sleep=lambda _: migration.commit())
        monkeypatch.setattr("pillarbox.core.rows.builder.time", clock)
        catalog.assert_exact()

    assert catalog.builder.last_failure is None


@on_databases("postgres")
def test_installing_the_triggers_waits_for_no_reader(catalog: Catalog) -> None:
    catalog.execute("ALTER TABLE tags DISABLE TRIGGER USER")
    with catalog.engine.begin() as backup:
        backup.execute(text("SELECT * FROM tags"))
        assert "created" in catalog.box.install()[-1]


@on_databases("mysql")
def test_the_applications_connections_keep_their_timeouts(catalog: Catalog) -> None:
    timeouts = "SELECT @@{0}.wait_timeout, @@{0}.lock_wait_timeout, @@{0}.innodb_lock_wait_timeout"
    catalog.box.install()
    catalog.assert_exact()
    assert catalog.execute(timeouts.format("session")) == catalog.execute(timeouts.format("global"))
