"""Server versions, database URLs and store arguments are validated without connecting to a database."""

import pytest

from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.sqlite import sqlite_engine
from pillarbox.db.inspection import capabilities_for
from pillarbox.errors import ConfigError, InvalidUrlError


@pytest.mark.parametrize(
    ("server", "text", "skip_locked", "version"),
    [
        ("MySQL", "9.7.4", True, (9, 7, 4)),
        ("MySQL", "8.0.36-28.1", True, (8, 0, 36)),  # Percona
        ("MySQL", "8.0.0-dmr", False, (8, 0, 0)),
        ("MySQL", "5.7.22-log", False, (5, 7, 22)),
        ("MariaDB", "10.11.19-MariaDB-1:10.11.19+maria~deb12", True, (10, 11, 19)),
        ("MariaDB", "5.5.5-10.2.11-MariaDB", False, (10, 2, 11)),
        ("MariaDB", "10.5.29-MariaDB-log", False, (10, 5, 29)),
        ("MariaDB", "10.6.1-MariaDB", True, (10, 6, 1)),
        ("PostgreSQL", "15.18 (Debian 15.18-0+deb12u1)", True, (15, 18)),
        ("PostgreSQL", "18beta1", True, (18,)),
        ("SQLite", "3.40.1", False, (3, 40, 1)),
    ],
)
def test_skip_locked_support_is_derived_from_the_version(
    server: str, text: str, skip_locked: bool, version: tuple[int, ...]
) -> None:
    capabilities = capabilities_for(server, text)  # type: ignore[arg-type]
    assert (capabilities.skip_locked, capabilities.version) == (skip_locked, version)


@pytest.mark.parametrize(
    ("server", "text"),
    [("MySQL", "5.6.51"), ("MariaDB", "10.1.48-MariaDB"), ("PostgreSQL", "11.22"), ("SQLite", "3.7.17")],
)
def test_a_server_that_is_too_old_is_refused(server: str, text: str) -> None:
    with pytest.raises(InvalidUrlError, match="too old"):
        capabilities_for(server, text)  # type: ignore[arg-type]


@pytest.mark.parametrize("relay_id", ["", "x" * 65, "ünï", "a\nb"])
def test_a_relay_id_that_cannot_be_stored_is_refused(relay_id: str) -> None:
    with pytest.raises(ConfigError, match="relay ID"):
        SqlStore(sqlite_engine("sqlite://"), relay_id=relay_id, lease=60.0)


@pytest.mark.parametrize("lease", [0.0, -1.0, 86_401.0, float("nan")])
def test_an_out_of_range_lease_is_refused(lease: float) -> None:
    with pytest.raises(ConfigError, match="lease"):
        SqlStore(sqlite_engine("sqlite://"), relay_id="a", lease=lease)


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("nonsense", "cannot be parsed"),
        ("oracle://host/db", "Relays, consumers and commands do not support the driver"),
        ("sqlite://", "in-memory"),
        ("sqlite:///:memory:", "in-memory"),
        ("kafka://host", "cannot be used"),
    ],
)
def test_a_url_that_a_relay_cannot_use_is_refused(url: str, message: str) -> None:
    with pytest.raises(InvalidUrlError, match=message):
        create_own_engine(url)


@pytest.mark.parametrize(
    ("url", "driver"),
    [
        ("mysql://host/db", "pymysql"),
        ("mariadb://host/db", "pymysql"),
        ("postgresql://host/db", "psycopg"),
        ("postgres://host/db", "psycopg"),
        ("sqlite:///x.db", "pysqlite"),
        ("postgresql+asyncpg://host/db?ssl=require", "psycopg"),
        ("mysql+aiomysql://host/db", "pymysql"),
        ("sqlite+aiosqlite:///x.db", "pysqlite"),
    ],
)
def test_a_url_without_a_sync_driver_gets_the_default_driver(url: str, driver: str) -> None:
    assert create_own_engine(url).dialect.driver == driver
