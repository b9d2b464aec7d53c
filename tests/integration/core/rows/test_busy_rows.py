"""A related row that changes all the time stays cheap, and no kind of work keeps another from moving."""

from collections.abc import Callable
from functools import partial

import pytest

from pillarbox import Event
from pillarbox.db.markers import Priority
from services.waiting import wait_until
from tests.support.databases.migrations import on_databases
from tests.support.outbox.catalog import Catalog, Product, to_event

ROWS = 30


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pillarbox.core.rows.builder._LIVE_BATCH_SIZE", 5)
    monkeypatch.setattr("pillarbox.core.rows.builder._BACKGROUND_BATCH_SIZE", 2)


def fill(catalog: Catalog) -> None:
    products = ", ".join(f"({number}, 'old', 1)" for number in range(1, ROWS + 1))
    catalog.execute(
        "INSERT INTO brands VALUES (1, 'acme')", f"INSERT INTO products (id, name, brand_id) VALUES {products}"
    )


@pytest.mark.matrix("each_case_and_database")
@on_databases("sqlite", "postgres", "mysql")
def test_repeated_changes_of_a_related_row_merge(create_catalog: Callable[..., Catalog]) -> None:
    catalog = create_catalog()
    fill(catalog)
    catalog.assert_exact()

    for number in range(10):
        catalog.execute(f"UPDATE brands SET name = 'name {number}'")
        for priority in (Priority.LIVE, Priority.RELATED, Priority.BACKFILL):
            if priority in catalog.builder.find_priorities():
                catalog.builder.build(priority)
        assert catalog.execute("SELECT COUNT(*) FROM pillarbox_marker")[0][0] <= ROWS + 1

    catalog.assert_exact()


@on_databases("sqlite")
def test_a_check_advances_while_a_related_row_keeps_changing(create_catalog: Callable[..., Catalog]) -> None:
    catalog = create_catalog()
    fill(catalog)
    catalog.assert_exact()
    catalog.execute("DELETE FROM products WHERE id = 1", "DELETE FROM pillarbox_marker", "UPDATE brands SET name = 'x'")
    catalog.box.install()

    def change_and_look() -> bool:
        catalog.execute("UPDATE brands SET name = name")
        return "1" not in catalog.copy()

    with catalog.box.running():
        wait_until(change_and_look)


@on_databases("sqlite")
def test_a_live_change_waits_for_one_background_batch_however_many_publications_are_checked(
    create_catalog: Callable[..., Catalog],
) -> None:
    built = []

    def record(product: Product, deleted: bool) -> Event:
        if not deleted:
            built.append(product.name)
        return to_event(product, deleted)

    catalog = create_catalog(record)
    fill(catalog)
    for number in range(10):
        catalog.box.publish(Product, record, depends_on=["brand", "tags", "reviews"], name=f"copy{number}")
    catalog.execute("DELETE FROM pillarbox_marker")
    catalog.box.install()

    with catalog.box.running():
        wait_until(lambda: built)
        with catalog.engine.begin() as connection:  # The builder cannot run during this write.
            connection.exec_driver_sql(f"UPDATE products SET name = 'new' WHERE id = {ROWS}")
            start = len(built)
        wait_until(lambda: "new" in built)

    assert built.index("new") - start <= 2


@on_databases("postgres")
def test_a_marker_that_commits_late_is_built_during_a_backlog(
    create_catalog: Callable[..., Catalog], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.core.rows.builder._REWIND_SECONDS", 0)
    catalog = create_catalog()
    with catalog.engine.begin() as late:
        late.exec_driver_sql("INSERT INTO products (id, name) VALUES (100, 'late')")
        fill(catalog)
        catalog.builder.build(Priority.LIVE)

    catalog.builder.build(Priority.LIVE)
    assert "100" in catalog.copy()


@on_databases("sqlite")
def test_each_of_several_related_rows_is_rebuilt_also_if_it_changes_during_its_backfill(
    create_catalog: Callable[..., Catalog],
) -> None:
    catalog = create_catalog()
    fill(catalog)
    catalog.execute("INSERT INTO brands VALUES (2, 'other')", "UPDATE products SET brand_id = 1 + id % 2")
    catalog.assert_exact()

    catalog.execute("UPDATE brands SET name = 'first'")
    for priority in (Priority.LIVE, Priority.RELATED, Priority.BACKFILL):
        catalog.builder.build(priority)
    catalog.execute("UPDATE brands SET name = 'second'")
    catalog.assert_exact()


@on_databases("sqlite")
@pytest.mark.parametrize("requests", [1, 5])
def test_requests_during_a_check_cause_one_more_check(create_catalog: Callable[..., Catalog], requests: int) -> None:
    catalog = create_catalog()
    fill(catalog)
    catalog.builder.build_all([Priority.LIVE, Priority.RELATED, Priority.BACKFILL, Priority.REQUEST])
    assert catalog.builder.build(Priority.CHECK)

    catalog.execute(
        "UPDATE products SET name = 'missed' WHERE id = 1",
        "UPDATE products SET id = 99 WHERE id = 9",  # The ledger has this key on its last page.
        f"DELETE FROM pillarbox_marker WHERE priority = {Priority.LIVE:d}",
    )
    with catalog.builder.lock() as tables:
        for _ in range(requests):
            tables.request_check()

    assert not catalog.builder.build(Priority.REQUEST)
    catalog.assert_exact()
    assert catalog.builder.counts["compared"] == 2 * ROWS


@on_databases("sqlite")
def test_the_checks_of_two_publications_take_turns(create_catalog: Callable[..., Catalog]) -> None:
    built = []

    def record(name: str, product: Product, deleted: bool) -> Event:
        if not deleted:
            built.append(name)
        return to_event(product, deleted)

    catalog = create_catalog(partial(record, "first"))
    fill(catalog)
    catalog.box.publish(Product, partial(record, "second"), depends_on=["brand", "tags", "reviews"], name="second")
    catalog.execute("DELETE FROM pillarbox_marker")
    catalog.box.install()

    with catalog.box.running():
        wait_until(lambda: len(built) >= ROWS)

    assert set(built[:ROWS]) == {"first", "second"}
