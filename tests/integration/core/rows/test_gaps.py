"""A time in which changes got no marker ends with a check, whoever has ended it."""

from collections.abc import Callable

import pytest
from sqlalchemy import Column, Integer
from sqlalchemy.orm import DeclarativeBase

from pillarbox import Event, Pillarbox, PillarboxError
from pillarbox.core.rows import gaps
from pillarbox.core.rows.background import BackgroundBuilder
from pillarbox.core.rows.builder import Builder
from pillarbox.core.rows.installation import require_triggers
from pillarbox.db.markers import Priority
from services.waiting import wait_until
from tests.support.databases.accounts import Accounts
from tests.support.databases.accounts import accounts as accounts
from tests.support.databases.migrations import on_databases
from tests.support.outbox.catalog import DEPENDS_ON, ROUTES, Catalog, Product, create_builder, to_event

pytestmark = pytest.mark.matrix("each_case_and_database")


def run_relay(catalog: Catalog, builder: Builder | None = None) -> int:
    """Do what a new relay does first, and return how many rows its checks have compared."""
    builder = builder or catalog.builder
    builder.counts.clear()
    BackgroundBuilder([builder], "relay", catalog.engine).build_all(list(Priority), bool)
    return builder.counts["compared"]


def interrupt_triggers(catalog: Catalog) -> tuple[list[str], list[str]]:
    """Return the statements that stop the triggers of the products, and those that restore them."""
    if catalog.engine.name == "postgresql":
        triggers = "SELECT tgname FROM pg_trigger WHERE tgrelid = 'products'::regclass AND NOT tgisinternal"
        enable = [f"ALTER TABLE products ENABLE ALWAYS TRIGGER {name}" for (name,) in catalog.execute(triggers)]
        return ["ALTER TABLE products DISABLE TRIGGER USER"], enable

    triggers = "SELECT name, sql FROM sqlite_master WHERE type = 'trigger' AND tbl_name = 'products'"
    if catalog.engine.name == "mysql":
        triggers = """
            SELECT trigger_name, CONCAT('CREATE TRIGGER ', trigger_name, ' AFTER ', event_manipulation,
            ' ON products FOR EACH ROW ', action_statement)
            FROM information_schema.triggers WHERE trigger_schema = DATABASE() AND event_object_table = 'products'
        """
    definitions = dict(catalog.execute(triggers))
    return [f"DROP TRIGGER {name}" for name in definitions], list(definitions.values())


@on_databases("sqlite", "postgres", "mysql")
def test_a_gap_that_no_relay_has_seen_ends_with_one_check(catalog: Catalog) -> None:
    run_relay(catalog)
    catalog.execute("DELETE FROM products WHERE id = 2")
    assert run_relay(catalog) == 0

    stop, restore = interrupt_triggers(catalog)
    catalog.execute(*stop, "UPDATE products SET name = 'missed'", *restore)
    assert run_relay(catalog) == 1
    assert catalog.copy() == catalog.rows()
    assert run_relay(catalog) == 0


@on_databases("mysql")
def test_a_relay_that_cannot_list_the_triggers_checks_after_it_has_missed_one(
    catalog: Catalog, accounts: Accounts
) -> None:
    user = accounts.create("relay")
    accounts.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON {accounts.database}.* TO {user}")
    builder = create_builder(catalog.box, accounts.connect(user))
    run_relay(catalog, builder)

    stop, restore = interrupt_triggers(catalog)
    catalog.execute(*stop, "UPDATE products SET name = 'missed'")
    run_relay(catalog, builder)
    catalog.execute(*restore)
    run_relay(catalog, builder)
    assert catalog.copy() == catalog.rows()


@on_databases("mysql", "mariadb")
def test_a_truncated_table_is_found_even_if_it_has_rows_again(catalog: Catalog) -> None:
    run_relay(catalog)
    catalog.execute("TRUNCATE links")
    run_relay(catalog)
    assert catalog.copy() == catalog.rows()

    refill = "INSERT INTO products (id, name) VALUES (1, 'again')"
    catalog.execute("SET foreign_key_checks = 0", "TRUNCATE products", "SET foreign_key_checks = 1", refill)
    run_relay(catalog)
    assert catalog.copy() == catalog.rows()


@on_databases("postgres", "mysql")
def test_a_truncated_or_removed_partition_is_found(catalog: Catalog) -> None:
    create = "CREATE TABLE reviews (id INT PRIMARY KEY, product_id INT, stars INT) PARTITION BY LIST (id)"
    if catalog.engine.name == "postgresql":
        setup = [create, *(f"CREATE TABLE p{n} PARTITION OF reviews FOR VALUES IN ({n})" for n in (1, 2, 3))]
        removals = ["TRUNCATE p1", "ALTER TABLE reviews DETACH PARTITION p2"]
    else:
        setup = [f"{create} ({', '.join(f'PARTITION p{n} VALUES IN ({n})' for n in (1, 2, 3))})"]
        removals = ["ALTER TABLE reviews TRUNCATE PARTITION p1", "ALTER TABLE reviews DROP PARTITION p2"]
    catalog.execute("DROP TABLE reviews", *setup, "INSERT INTO reviews VALUES (1, 1, 1), (2, 1, 2), (3, 1, 3)")
    catalog.box.install()
    run_relay(catalog)

    for removal in removals:
        catalog.execute(removal)
        run_relay(catalog)
        assert catalog.copy() == catalog.rows(), removal


@on_databases("sqlite", "postgres", "mysql")
def test_a_renamed_table_must_keep_the_name_of_its_publication(create_catalog: Callable[..., Catalog]) -> None:
    catalog = create_catalog()

    def install(table: str, **options: str) -> str:
        base = type("Base", (DeclarativeBase,), {})
        model = type("Item", (base,), {"__tablename__": table, "id": Column(Integer, primary_key=True)})
        box = Pillarbox(catalog.engine, broker="database", routes=ROUTES)
        box.publish(model, lambda row, deleted: Event({}, type="changed"), **options)
        return box.install()[-1]

    assert "created" in install("brands")  # The products only depend on this table.
    catalog.execute("ALTER TABLE products RENAME TO items")
    with pytest.raises(PillarboxError, match="PB-001") as refusal:
        install("items")

    assert 'name="products"' in refusal.value.fix
    assert "created" in install("items", name="second")
    assert "dropped" in install("items", name="products")


@on_databases("mysql")
def test_the_search_for_truncated_rows_reaches_the_last_key(catalog: Catalog, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gaps, "_SAMPLE_SIZE", 2)
    insert = [f"INSERT INTO products (id, name) VALUES ({key}, 'chair')" for key in range(1, 6)]
    catalog.execute(*insert[2:])
    run_relay(catalog)
    catalog.execute("SET foreign_key_checks = 0", "TRUNCATE products", "SET foreign_key_checks = 1", *insert[:4])
    catalog.builder.build_all()
    assert "5" in catalog.copy()

    detector = gaps.GapDetector(catalog.builder.publication)
    for _ in range(3):
        state = require_triggers(catalog.builder)
        with catalog.builder.lock() as tables:
            detector.examine(tables, state)
    catalog.assert_exact()


@on_databases("sqlite")
def test_the_first_relay_checks_because_it_knows_no_earlier_state(catalog: Catalog) -> None:
    catalog.execute("UPDATE products SET name = 'missed'", "DELETE FROM pillarbox_marker")
    run_relay(catalog)
    assert catalog.copy() == catalog.rows()


@on_databases("sqlite")
def test_a_running_relay_notices_a_gap(catalog: Catalog, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("_VERIFY_SECONDS", "_RENEW_SECONDS"):
        monkeypatch.setattr(f"pillarbox.core.rows.background.{name}", 0.05)
    stop, restore = interrupt_triggers(catalog)
    catalog.execute("UPDATE pillarbox_publication SET checked_at = NULL")

    with BackgroundBuilder([catalog.builder], "relay", catalog.engine).running():
        wait_until(lambda: catalog.execute("SELECT checked_at FROM pillarbox_publication") != [(None,)])
        catalog.execute(*stop, "UPDATE products SET name = 'missed'", *restore)
        wait_until(lambda: catalog.copy() == catalog.rows())


@on_databases("postgres")
def test_a_time_in_which_the_functions_could_not_insert_markers_ends_with_a_check(
    catalog: Catalog, accounts: Accounts
) -> None:
    def set_owner(owner: str) -> list[str]:
        names = catalog.execute("SELECT proname FROM pg_proc WHERE proname LIKE 'pillarbox%'")
        return [f"ALTER FUNCTION {name} OWNER TO {owner}" for (name,) in names]

    user = accounts.create("owner")
    run_relay(catalog)
    catalog.execute(*set_owner(user), "UPDATE products SET name = 'other owner'", *set_owner("CURRENT_USER"))
    run_relay(catalog)
    assert catalog.copy() == catalog.rows()

    catalog.execute(f"GRANT INSERT ON pillarbox_marker TO {user}", *set_owner(user))
    run_relay(catalog)
    catalog.execute(
        f"REVOKE INSERT ON pillarbox_marker FROM {user}",
        "UPDATE products SET name = 'no privilege'",
        f"GRANT ALL ON pillarbox_marker TO {user}",
    )
    run_relay(catalog)
    assert catalog.copy() == catalog.rows()


@on_databases("mysql")
def test_only_a_missing_row_without_its_own_marker_causes_a_check(
    catalog: Catalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gaps, "_SAMPLE_SIZE", 4)
    run_relay(catalog)
    catalog.execute("INSERT INTO books VALUES (1, 9)")  # The first row of a table.
    assert run_relay(catalog) == 0

    backlog = "UPDATE products SET views = views + 1 WHERE id = 1"
    catalog.execute("INSERT INTO products (id, name) VALUES (3, 'sofa'), (4, 'chair')")
    run_relay(catalog)
    catalog.execute(*[backlog] * 4, "DELETE FROM products WHERE id = 3")
    assert run_relay(catalog) == 0

    catalog.execute("DELETE FROM products WHERE id = 4", "DELETE FROM pillarbox_marker")
    catalog.execute("INSERT INTO tags VALUES (4, 'has the same key')")
    run_relay(catalog)
    assert catalog.copy() == catalog.rows()


@on_databases("sqlite")
def test_a_second_publication_of_a_table_can_have_the_default_name(create_catalog: Callable[..., Catalog]) -> None:
    catalog = create_catalog(name="search")
    catalog.box.publish(Product, to_event, depends_on=DEPENDS_ON)
    assert "created" in catalog.box.install()[-1]
