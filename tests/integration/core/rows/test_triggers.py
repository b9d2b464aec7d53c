"""The triggers see what the database changes by itself, and never break the application's writes."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import MetaData, String, create_engine, text

from pillarbox import Pillarbox, PillarboxError, tables
from pillarbox.core.rows.installation import install_triggers, require_triggers
from pillarbox.db.markers import Priority
from pillarbox.db.migrations.triggers import drop_triggers, triggers_on
from pillarbox.db.naming import PLAIN
from pillarbox.ops.doctor.report import Verdict
from pillarbox.ops.doctor.runner import examine
from pillarbox.support.config import Config
from services.waiting import wait_until
from tests.support.databases.migrations import on_databases
from tests.support.outbox.catalog import Base, Catalog, Product, create_builder, to_event

SERVERS = ("postgres", "mysql", "mysql57", "mariadb")


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
@on_databases(*SERVERS)
def test_cascades_inside_the_database_are_published(catalog: Catalog) -> None:
    for table in ("tags", "brands"):
        catalog.execute(f"DELETE FROM {table}")
        catalog.assert_exact()
    assert not catalog.copy()


@on_databases("postgres")
def test_truncate_and_writes_that_skip_ordinary_triggers_are_published(catalog: Catalog) -> None:
    catalog.execute("SET LOCAL session_replication_role = replica", "UPDATE products SET name = 'imported'")
    catalog.assert_exact()
    catalog.execute("TRUNCATE products CASCADE")
    catalog.assert_exact()


@pytest.mark.matrix("each_case_and_database")
def test_renamed_columns_and_tables_fail_no_write(catalog: Catalog) -> None:
    if catalog.engine.name == "mysql":
        catalog.execute("ALTER TABLE reviews CHANGE product_id item_id INTEGER NOT NULL")
    else:
        catalog.execute("ALTER TABLE reviews RENAME COLUMN product_id TO item_id")
    catalog.execute("INSERT INTO reviews VALUES (2, 2, 1)", "UPDATE reviews SET stars = 2", "DELETE FROM reviews")

    catalog.execute("DROP TABLE links", "ALTER TABLE tags RENAME TO labels")
    catalog.execute("UPDATE labels SET name = 'x'", "UPDATE products SET name = 'x'", "DELETE FROM labels")
    assert "lacks triggers" in catalog.box.install()[-1]


@on_databases("postgres", "mysql", "mariadb")
def test_writes_succeed_without_pillarboxs_tables(catalog: Catalog) -> None:
    catalog.execute("DROP TABLE pillarbox_marker")
    catalog.execute("UPDATE products SET name = 'x'", "DELETE FROM brands")


def test_dropping_the_tables_drops_the_triggers_first(catalog: Catalog) -> None:
    metadata = MetaData()
    tables(metadata)
    metadata.drop_all(catalog.engine)
    catalog.execute("UPDATE products SET name = 'x'")

    catalog_table = (
        "sqlite_master WHERE type = 'trigger'" if catalog.engine.name == "sqlite" else "information_schema.triggers"
    )
    schema = " WHERE trigger_schema = DATABASE()" if catalog.engine.name == "mysql" else ""
    assert catalog.execute(f"SELECT COUNT(*) FROM {catalog_table}{schema}") == [(0,)]


def test_missing_triggers_are_refused_and_their_repair_publishes_what_was_missed(catalog: Catalog) -> None:
    with catalog.engine.begin() as connection:
        drop_triggers(connection, PLAIN)
    catalog.execute("UPDATE products SET name = 'missed'", "DELETE FROM products WHERE id = 2")
    with pytest.raises(PillarboxError, match=r"PB-210.*brands"):
        require_triggers(catalog.builder)

    with catalog.engine.begin() as connection:
        catalog.box.install_triggers(connection)
    require_triggers(catalog.builder)
    catalog.assert_exact()


def test_a_changed_declaration_replaces_only_its_own_triggers(
    catalog: Catalog, create_catalog: Callable[..., Catalog]
) -> None:
    prefixed = create_catalog(box_options={"table_prefix": "shop_"})
    other = create_catalog(name="other")
    create_catalog(depends_on=[])
    with catalog.engine.connect() as connection:
        assert "reviews" not in {table for _, table in triggers_on(connection, PLAIN).list_installed("products")}

    require_triggers(other.builder)
    prefixed.execute("UPDATE reviews SET stars = 1")
    prefixed.assert_exact()


@on_databases("sqlite")
def test_scheduled_checks_alone_must_be_chosen(
    create_catalog: Callable[..., Catalog], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.core.rows.background._RENEW_SECONDS", 0.05)
    with pytest.raises(PillarboxError, match="Set check_every"):
        create_catalog(triggers=False, check_every=None)

    catalog = create_catalog(triggers=False, check_every=0.1)
    with catalog.box.running():
        for statement in ("INSERT INTO products (id, name) VALUES (1, 'lamp')", "DELETE FROM products"):
            catalog.execute(statement)
            wait_until(lambda: catalog.copy() == catalog.rows())
    assert [kind for _, kind, _ in catalog.events()] == ["changed", "deleted"]


@on_databases("postgres", "mysql", "mariadb")
def test_a_writer_needs_no_privilege_and_a_reader_of_the_tables_finds_the_triggers(catalog: Catalog) -> None:
    user = f"writer_{uuid4().hex[:8]}"
    is_postgres = catalog.engine.name == "postgresql"
    catalog.execute(f"CREATE USER {user} {'PASSWORD' if is_postgres else 'IDENTIFIED BY'} 'x'")
    writer = create_engine(catalog.engine.url.set(username=user, password="x"))
    try:
        catalog.execute(f"GRANT SELECT, UPDATE ON products TO {user}")
        with writer.begin() as connection:
            connection.execute(text("UPDATE products SET name = 'theirs'"))
        catalog.assert_exact()
        require_triggers(create_builder(catalog.box, writer))
    finally:
        writer.dispose()
        catalog.execute(*[f"DROP OWNED BY {user}"] * is_postgres, f"DROP USER {user}")


@on_databases("postgres", "mariadb")
def test_a_user_who_cannot_insert_markers_leaves_no_trigger_that_fails_writes(catalog: Catalog) -> None:
    user = f"migrator_{uuid4().hex[:8]}"
    is_postgres = catalog.engine.name == "postgresql"
    with catalog.engine.begin() as connection:
        drop_triggers(connection, PLAIN)
    catalog.execute(f"CREATE USER {user} {'PASSWORD' if is_postgres else 'IDENTIFIED BY'} 'x'")
    migrator = create_engine(catalog.engine.url.set(username=user, password="x"))
    try:
        if is_postgres:
            owned = [f"ALTER TABLE {table} OWNER TO {user}" for table in Base.metadata.tables]
            catalog.execute(f"GRANT CREATE ON SCHEMA public TO {user}", *owned)
        else:
            catalog.execute(f"GRANT SELECT, TRIGGER ON {catalog.engine.url.database}.* TO {user}")
            catalog.execute(f"GRANT SUPER ON *.* TO {user}")  # The server may have a binary log.

        with pytest.raises(Exception, match="pillarbox_marker") as refusal:
            install_triggers([create_builder(catalog.box, migrator)])
        catalog.execute("UPDATE products SET name = 'x'")
        assert refusal.value.code == "PB-210"
    finally:
        migrator.dispose()
        catalog.execute(*[f"DROP OWNED BY {user} CASCADE"] * is_postgres, f"DROP USER {user}")


@on_databases("postgres")
def test_a_trigger_on_a_table_of_the_same_name_in_another_schema_does_not_count(catalog: Catalog) -> None:
    catalog.execute(
        "CREATE SCHEMA other",
        "ALTER TABLE reviews SET SCHEMA other",
        "CREATE TABLE reviews (LIKE other.reviews, PRIMARY KEY (id)) PARTITION BY HASH (id)",
        "CREATE TABLE all_reviews PARTITION OF reviews FOR VALUES WITH (MODULUS 1, REMAINDER 0)",
    )
    with pytest.raises(PillarboxError, match=r"PB-210.*reviews"):
        require_triggers(catalog.builder)

    catalog.box.install()
    require_triggers(catalog.builder)
    catalog.assert_exact()
    catalog.execute("INSERT INTO all_reviews VALUES (1, 2, 3)")
    catalog.assert_exact()


@on_databases("mysql", "mariadb")
def test_a_missing_privilege_gets_its_remedy_and_the_doctor_finds_a_dropped_definer(catalog: Catalog) -> None:
    user = f"migrator_{uuid4().hex[:8]}"
    database = catalog.engine.url.database
    with catalog.engine.begin() as connection:
        drop_triggers(connection, PLAIN)
    catalog.execute(f"CREATE USER {user} IDENTIFIED BY 'x'", f"GRANT SELECT, INSERT, UPDATE ON {database}.* TO {user}")
    migrator = create_engine(catalog.engine.url.set(username=user, password="x"))

    def install() -> None:
        migrator.dispose()
        with migrator.begin() as connection:
            catalog.box.install_triggers(connection)

    def read_failures() -> list:
        report = examine(Config(database=catalog.url))
        (result,) = (result for result in report.results if result.name == "published-rows")
        return [evidence for evidence in result.evidence if evidence.verdict is Verdict.FAIL]

    try:
        with pytest.raises(PillarboxError, match="PB-210") as refusal:
            install()
        if "log_bin_trust_function_creators = 1" in refusal.value.fix:  # The server is shared, so its setting stays.
            catalog.execute(f"GRANT SUPER ON *.* TO {user}")
            with pytest.raises(PillarboxError, match="PB-210") as refusal:
                install()

        catalog.execute(refusal.value.fix.split("`", 1)[1].rpartition("`")[0])
        if catalog.execute("SELECT @@log_bin") == [(1,)]:
            catalog.execute(f"GRANT SUPER ON *.* TO {user}")
        install()
        assert not read_failures()

        migrator.dispose()
        catalog.execute(f"DROP USER {user}")
        (failure,) = read_failures()
        catalog.execute(*filter(str.strip, failure.fix.split(";")))
        catalog.execute("UPDATE products SET name = 'again'")
        catalog.assert_exact()
    finally:
        migrator.dispose()
        catalog.execute(f"DROP USER IF EXISTS {user}")


@pytest.mark.matrix("each_case_and_database")
def test_several_processes_can_install_replace_and_remove_triggers_at_once(catalog: Catalog) -> None:
    def install(box: Pillarbox) -> None:
        def in_own_transaction() -> None:
            with catalog.engine.begin() as connection:
                box.install_triggers(connection)

        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda call: call(), [box.install, box.install, in_own_transaction]))
        require_triggers(create_builder(box, catalog.engine))

    without_triggers = Pillarbox(catalog.engine, broker="database")
    without_triggers.publish(Product, to_event, triggers=False, check_every=60)
    install(without_triggers)
    with catalog.engine.connect() as connection:
        assert not triggers_on(connection, PLAIN).list_names()

    install(catalog.box)
    catalog.execute("ALTER TABLE reviews RENAME TO old_reviews", "CREATE TABLE reviews (product_id INT PRIMARY KEY)")
    install(catalog.box)


@pytest.mark.matrix("each_case")
@on_databases("mysql", "mariadb")
@pytest.mark.parametrize(
    "change",
    [lambda catalog, connection: catalog.box.install_triggers(connection), lambda _, each: drop_triggers(each, PLAIN)],
    ids=["install", "remove"],
)
def test_triggers_do_not_change_while_another_process_changes_them(
    catalog: Catalog, change: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.db.migrations.triggers.base.RETRY_SECONDS", 0)
    with catalog.engine.connect() as first, catalog.engine.connect() as second:
        with triggers_on(first, PLAIN).changing(), pytest.raises(PillarboxError, match="PB-009"):
            change(catalog, second)
        require_triggers(catalog.builder)

        change(catalog, second)
        second.commit()
        change(catalog, first)


@on_databases("mysql")
def test_an_installer_that_waits_for_anothers_commit_does_not_block_its_next_call(catalog: Catalog) -> None:
    catalog.execute("DELETE FROM pillarbox_publication")
    waiting = (
        "SELECT 1 FROM information_schema.processlist WHERE db = DATABASE() AND info LIKE 'INSERT INTO pillarbox_p%'"
    )
    with ThreadPoolExecutor(1) as pool:
        with catalog.engine.begin() as connection:
            connection.exec_driver_sql("SET lock_wait_timeout = 5")
            catalog.box.install_triggers(connection)
            other = pool.submit(catalog.box.install)
            wait_until(lambda: catalog.execute(waiting), 30, "the other installer")
            catalog.box.install_triggers(connection)

        assert "changed none" in other.result(30)[-1]


@on_databases("sqlite", "postgres")
def test_a_tests_connection_gets_the_triggers_of_a_rebuilt_table(catalog: Catalog) -> None:
    with catalog.engine.connect() as connection:
        context = MigrationContext.configure(connection)
        with connection.begin(), Operations(context).batch_alter_table("tags") as batch:
            batch.alter_column("name", type_=String(80))
        catalog.box.install_triggers(connection)
        connection.commit()

    catalog.assert_exact()
    catalog.execute("UPDATE tags SET name = 'renamed'")
    catalog.assert_exact()


@on_databases("mysql")
def test_a_cascade_is_published_whichever_write_has_started_it(catalog: Catalog) -> None:
    parents = ("deleted", "renumbered", "renumbered_to_null", "far_deleted", "far_renumbered")
    catalog.execute(
        *(f"CREATE TABLE {name} (id INT PRIMARY KEY)" for name in parents),
        *(f"INSERT INTO {name} VALUES (1)" for name in parents),
        "CREATE TABLE near_deleted (id INT PRIMARY KEY,"
        " FOREIGN KEY (id) REFERENCES far_deleted (id) ON DELETE CASCADE)",
        "CREATE TABLE near_renumbered (id INT PRIMARY KEY,"
        " FOREIGN KEY (id) REFERENCES far_renumbered (id) ON UPDATE CASCADE)",
        "INSERT INTO near_deleted VALUES (1)",
        "INSERT INTO near_renumbered VALUES (1)",
    )
    catalog.execute("INSERT INTO products (id, name) VALUES (3, 'sofa')")
    cascades = [
        ("deleted", "ON DELETE CASCADE", "DELETE FROM deleted"),
        ("renumbered", "ON UPDATE CASCADE", "UPDATE renumbered SET id = 2"),
        ("renumbered_to_null", "ON UPDATE SET NULL", "UPDATE renumbered_to_null SET id = 2"),
        ("near_deleted", "ON DELETE CASCADE", "DELETE FROM far_deleted"),
        ("near_renumbered", "ON UPDATE CASCADE", "UPDATE far_renumbered SET id = 2"),
        ("products", "ON DELETE CASCADE", "DELETE FROM products WHERE id = 3"),  # A review of another product.
    ]
    columns = [
        f"ADD of_{parent} INT, ADD FOREIGN KEY (of_{parent}) REFERENCES {parent} (id) {rule}"
        for parent, rule, _ in cascades
    ]
    catalog.execute(f"ALTER TABLE reviews {', '.join(columns)}")
    catalog.box.install()

    for *_, write in cascades:
        catalog.execute("DELETE FROM pillarbox_marker", write)
        assert Priority.REQUEST in catalog.builder.find_priorities(), write

    catalog.execute("DELETE FROM pillarbox_marker", "UPDATE renumbered SET id = id")
    assert not catalog.builder.find_priorities()


@on_databases("mysql")
def test_a_foreign_key_that_the_server_sets_to_null_is_published(catalog: Catalog) -> None:
    catalog.execute(
        "ALTER TABLE products DROP FOREIGN KEY products_ibfk_1",
        "ALTER TABLE products ADD FOREIGN KEY (brand_id) REFERENCES brands (id) ON DELETE SET NULL",
    )
    catalog.box.install()
    catalog.assert_exact()

    catalog.execute("DELETE FROM brands")
    catalog.assert_exact()
    assert [product["brand"] for product in catalog.copy().values()] == [None, None]


@on_databases("postgres")
def test_a_trigger_that_is_disabled_in_one_partition_is_refused_and_repaired(catalog: Catalog) -> None:
    catalog.execute(
        "DROP TABLE reviews",
        "CREATE TABLE reviews (id INT PRIMARY KEY, product_id INT, stars INT) PARTITION BY LIST (id)",
        *(f"CREATE TABLE p{n} PARTITION OF reviews FOR VALUES IN ({n})" for n in (1, 2)),
    )
    catalog.box.install()
    catalog.execute("ALTER TABLE p2 DISABLE TRIGGER USER")
    with pytest.raises(PillarboxError, match=r"PB-210.*reviews"):
        require_triggers(catalog.builder)

    catalog.box.install()
    catalog.assert_exact()
    catalog.execute("INSERT INTO reviews VALUES (2, 2, 3)")
    catalog.assert_exact()


@on_databases("postgres")
def test_a_trigger_that_import_tools_would_skip_is_refused_and_repaired(catalog: Catalog) -> None:
    catalog.execute("ALTER TABLE products ENABLE TRIGGER USER")  # This is what pg_restore leaves behind.
    with pytest.raises(PillarboxError, match=r"PB-210.*products"):
        require_triggers(catalog.builder)

    catalog.box.install()
    require_triggers(catalog.builder)


@pytest.mark.matrix("each_case_and_database")
@on_databases("sqlite", "postgres", "mysql")
def test_a_trigger_that_has_followed_a_renamed_table_is_refused_and_repaired(catalog: Catalog) -> None:
    catalog.execute(
        "ALTER TABLE reviews RENAME TO old_reviews", "CREATE TABLE reviews (id INT, product_id INT, stars INT)"
    )
    with pytest.raises(PillarboxError, match=r"PB-210.*reviews"):
        require_triggers(catalog.builder)

    catalog.box.install()
    catalog.assert_exact()
    catalog.execute("INSERT INTO reviews VALUES (1, 2, 3)")
    catalog.assert_exact()


@on_databases("postgres")
def test_no_marker_is_lost_while_the_clock_stands_still(
    create_catalog: Callable[..., Catalog], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.db.migrations.triggers.postgres._MARKER_ID", str(2**60))
    catalog = create_catalog()
    catalog.assert_exact()
    catalog.execute("INSERT INTO products (id, name) VALUES (1, 'lamp'), (2, 'desk'), (3, 'sofa')")
    catalog.assert_exact()
