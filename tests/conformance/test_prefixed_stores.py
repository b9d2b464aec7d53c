"""Runs the store conformance suite with a table prefix, next to an unprefixed outbox that must stay unused.

The MySQL variant runs only with `-m long`, because the same code applies the prefix on every database.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from sqlalchemy import Engine

from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.migrations.install import install
from services.access import fresh_database
from tests.support.outbox.sql_outbox import TABLES, SqlOutbox
from tests.support.plugins.services_fixtures import require_server
from tests.support.store.conformance import StoreConformance

PREFIX = "shop_"
FAMILIES = (
    "sqlite",
    pytest.param("mysql", marks=[pytest.mark.services, pytest.mark.long]),
    pytest.param("postgres", marks=pytest.mark.services),
)


@contextmanager
def database_with_unused_outbox(request: pytest.FixtureRequest, factory: pytest.TempPathFactory) -> Iterator[str]:
    """Yield the URL of a database with an unprefixed outbox, and assert afterwards that the outbox is unused."""
    if request.param == "sqlite":
        with _unused_outbox(f"sqlite:///{factory.mktemp('prefixed') / 'outbox.db'}") as url:
            yield url
    else:
        with fresh_database(require_server(request, request.param).url) as url, _unused_outbox(url):
            yield url


@contextmanager
def _unused_outbox(url: str) -> Iterator[str]:
    engine = create_own_engine(url)
    install(engine, ["outbox"])
    yield url
    assert _count_used_rows(engine) == {}
    engine.dispose()


def _count_used_rows(engine: Engine) -> dict[str, int]:
    with engine.connect() as connection:
        counts = {table: connection.exec_driver_sql(f"SELECT COUNT(*) FROM {table}").scalar_one() for table in TABLES}
        owned = "SELECT COUNT(*) FROM pillarbox_partition WHERE token <> 0 OR low_watermark <> 0"
        counts["pillarbox_partition"] = connection.exec_driver_sql(owned).scalar_one()
    return {table: count for table, count in counts.items() if count}


class TestPrefixedStore(StoreConformance):
    @pytest.fixture(scope="class", params=FAMILIES)
    @classmethod
    def shared(cls, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlOutbox]:
        with database_with_unused_outbox(request, tmp_path_factory) as url:
            outbox = SqlOutbox(url, table_prefix=PREFIX)
            yield outbox
            outbox.close()

    @pytest.fixture
    def under_test(self, shared: SqlOutbox) -> SqlOutbox:
        shared.empty()
        return shared
