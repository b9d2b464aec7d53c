"""The SQL key hash in docs/tables.md, for writers in other languages, matches Python's on every server."""

from sqlalchemy import create_engine, text

from pillarbox.events.partitions import hash_of
from tests.unit.events.test_partitions import VECTORS

MYSQL = "SELECT CONV(LEFT(SHA2(:key, 256), 15), 16, 10)"
POSTGRESQL = (
    "SELECT ('x' || lpad(left(encode(sha256(convert_to(:key, 'UTF8')), 'hex'), 15), 16, '0'))\\:\\:bit(64)\\:\\:bigint"
)
KEYS = [key for key, _, _ in VECTORS] + [f"order-{n}" for n in range(50)]


def key_hashes(url: str, sql: str) -> list[int]:
    """Return the hashes of ``KEYS`` as computed by the server."""
    engine = create_engine(url)
    try:
        with engine.connect() as connection:
            return [int(connection.scalar(text(sql), {"key": key})) for key in KEYS]
    finally:
        engine.dispose()


def test_mysql_and_mariadb_compute_the_same_hashes(
    mysql_url: str, mysql57_url: str, mariadb_url: str, mariadb102_url: str
) -> None:
    for url in (mysql_url, mysql57_url, mariadb_url, mariadb102_url):
        assert key_hashes(url, MYSQL) == [hash_of(key) for key in KEYS]


def test_postgresql_computes_the_same_hashes(postgres_url: str) -> None:
    assert key_hashes(postgres_url, POSTGRESQL) == [hash_of(key) for key in KEYS]
