"""A batch reads a bounded number of rows, however many markers and ledger entries there are."""

import pytest
from sqlalchemy import create_engine, insert, text

from pillarbox import Event
from pillarbox.db.markers import Priority
from pillarbox.db.migrations.triggers import digest
from pillarbox.ops.sql.publications import read_publications
from tests.support.outbox.catalog import Catalog, Product
from tests.support.outbox.items import Item, Items
from tests.support.outbox.shop import open_engine
from tests.support.rows_read.meter import count_rows

ROWS = 12_000
MAX_ROWS = 4_000


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_each_statement_reads_a_bounded_number_of_rows(catalog: Catalog) -> None:
    with catalog.engine.begin() as connection:
        connection.execute(insert(Product), [{"id": key, "name": "many"} for key in range(10, ROWS)])
        catalog.builder.tables(connection).request_check()
        connection.execute(
            text("INSERT INTO pillarbox_ledger SELECT 'products', id, '', '', NULL, NULL FROM products WHERE id > 9")
        )

    catalog.engine.dispose()  # Only new connections are measured.
    admin = create_engine(catalog.url, isolation_level="AUTOCOMMIT")
    with count_rows(admin, {}) as meter:
        for priority in (Priority.LIVE, Priority.REQUEST, Priority.CHECK, Priority.CHECK):
            assert priority in catalog.builder.find_priorities()
            catalog.builder.build(priority)
        with catalog.engine.connect() as connection:
            read_publications(connection)
    admin.dispose()

    assert any(sender.startswith("core.rows") for sender in meter.largest)
    assert not {sender: reading for sender, reading in meter.largest.items() if reading.rows > MAX_ROWS}


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_an_unchanged_row_reads_none_of_its_keys_events(catalog: Catalog) -> None:
    with catalog.engine.begin() as connection:
        catalog.box.add_all(connection, [Event({}, type="sold", key="1")] * (MAX_ROWS + 1), to="rows")
    catalog.execute("UPDATE products SET name = name")

    catalog.engine.dispose()
    admin = create_engine(catalog.url, isolation_level="AUTOCOMMIT")
    with count_rows(admin, {}) as meter:
        catalog.builder.build(Priority.LIVE)
    admin.dispose()

    assert any(sender.startswith("core.rows") for sender in meter.largest)
    assert not {sender: reading for sender, reading in meter.largest.items() if reading.rows > MAX_ROWS}


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_deleted_public_ids_are_looked_up_without_a_scan_of_the_ledger(database_url: str) -> None:
    engine = open_engine(database_url)
    items = Items(engine)
    entries = [{"key": f"old{number}", "digest": digest(number)} for number in range(ROWS)]
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO pillarbox_ledger VALUES ('items', :key, 'a', '', '', :digest)"), entries)
        connection.execute(insert(Item), [{"id": key, "public_id": str(key), "stock": 0} for key in range(500)])
    items.builder.build_all([Priority.LIVE])
    items.execute("DELETE FROM items")

    engine.dispose()
    admin = create_engine(database_url, isolation_level="AUTOCOMMIT")
    with count_rows(admin, {}) as meter:
        items.builder.build(Priority.LIVE)
    admin.dispose()
    engine.dispose()

    assert items.builder.counts["deleted"] == 500
    assert not {sender: reading for sender, reading in meter.largest.items() if reading.rows > MAX_ROWS}
