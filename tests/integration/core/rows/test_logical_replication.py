"""The whole database is replicated logically, as for a major upgrade. The new primary then publishes."""

import subprocess

import pytest
from sqlalchemy import make_url

from services.layout import Layout
from services.own_postgres import own_postgres
from services.postgres import binaries
from services.waiting import wait_until
from tests.support.outbox.catalog import Catalog, Review, create_builder
from tests.support.outbox.shop import open_engine

pytestmark = pytest.mark.services


def run(url: str, *statements: str) -> list:
    engine = open_engine(url, isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        results = [connection.exec_driver_sql(statement) for statement in statements]
        rows = list(results[-1]) if results[-1].returns_rows else []
    engine.dispose()
    return rows


def test_replication_continues_and_the_new_primary_publishes() -> None:
    programs = binaries(Layout.of_checkout())
    with own_postgres(wal_level="logical", wal_retrieve_retry_interval="100ms") as server:
        blue, green = server.url, make_url(server.url).set(database="green").render_as_string()
        source, target = (url.replace("+psycopg", "") for url in (blue, green))
        catalog = Catalog(blue, ignore=[Review.stars])
        catalog.execute("INSERT INTO products (id, name) VALUES (1, 'lamp')")

        run(blue, "CREATE DATABASE green")
        schema = subprocess.run([programs / "pg_dump", "--schema-only", source], check=True, capture_output=True).stdout
        subprocess.run(
            [programs / "psql", "-qv", "ON_ERROR_STOP=1", target], input=schema, check=True, capture_output=True
        )
        run(
            blue,
            "CREATE PUBLICATION move FOR ALL TABLES",
            "SELECT pg_create_logical_replication_slot('move', 'pgoutput')",
        )
        run(green, f"CREATE SUBSCRIPTION move CONNECTION '{source}' PUBLICATION move WITH (create_slot = false)")
        wait_until(lambda: not run(green, "SELECT 1 FROM pg_subscription_rel WHERE srsubstate <> 'r'"))

        catalog.execute("INSERT INTO products (id, name) VALUES (2, 'desk'), (3, 'sofa')")
        catalog.assert_exact()
        catalog.execute("UPDATE products SET name = 'not built yet' WHERE id = 3")
        markers = "SELECT * FROM pillarbox_marker"
        wait_until(lambda: run(green, markers) == run(blue, markers))

        # The switch, as the reference describes it.
        sequences = "SELECT sequencename, last_value FROM pg_sequences WHERE last_value IS NOT NULL"
        run(
            green,
            "DROP SUBSCRIPTION move",
            *(f"SELECT setval('{name}', {value})" for name, value in run(blue, sequences)),
        )
        catalog.engine.dispose()
        catalog.engine = open_engine(green)
        catalog.builder = create_builder(catalog.box, catalog.engine)

        catalog.execute("UPDATE products SET name = 'green' WHERE id = 1", "DELETE FROM products WHERE id = 2")
        catalog.assert_exact()

        # A subscriber that gets only the application's tables marks their rows itself.
        run(
            blue,
            "CREATE PUBLICATION feed FOR TABLE products",
            "SELECT pg_create_logical_replication_slot('feed', 'pgoutput')",
            "INSERT INTO products (id, name) VALUES (4, 'fed')",
        )
        options = "create_slot = false, copy_data = false"
        run(green, f"CREATE SUBSCRIPTION feed CONNECTION '{source}' PUBLICATION feed WITH ({options})")
        wait_until(lambda: "4" in catalog.rows())
        catalog.assert_exact()
        catalog.engine.dispose()
