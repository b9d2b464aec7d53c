"""The SQL in docs/reference/formats.md computes the same key hashes as Python, and a relay publishes its rows."""

from uuid import uuid4

import pytest
from sqlalchemy import create_engine, text

from pillarbox import install, relay_for
from pillarbox.events.partitions import hash_of, partition_of
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.docs.guides import sql_blocks
from tests.support.outbox.key_hashes import VECTORS

POSTGRESQL, MYSQL = sql_blocks("../reference/formats")
KEYS = [*(key for key, _, _ in VECTORS), *(f"order-{n}" for n in range(50)), None, None]


def check_sql_writer(url: str, sql: str) -> None:
    engine, events = create_engine(url), {str(uuid4()): key for key in KEYS}
    try:
        install(engine)
        with engine.begin() as connection:
            for event_id, key in events.items():
                for statement in sql.split(";")[:-1]:
                    connection.execute(text(statement), {"event_id": event_id, "key": key, "payload": b"{}"})
            rows = connection.execute(text("SELECT key_hash, partition_no FROM pillarbox_ready ORDER BY id")).all()
    finally:
        engine.dispose()
    hashes = [hash_of(event_id if key is None else key) for event_id, key in events.items()]
    assert [tuple(row) for row in rows] == [(key_hash, partition_of(key_hash)) for key_hash in hashes]

    relay = relay_for(url, MemoryPublisher())
    relay.run(until_empty=True)
    assert relay.stats.sent == len(KEYS)


@pytest.mark.parametrize("database_name", ["mysql", "mysql57", "mariadb", "mariadb102"], indirect=True)
def test_the_sql_for_mysql_and_mariadb(database_url: str) -> None:
    check_sql_writer(database_url, MYSQL)


def test_the_sql_for_postgresql(postgres_url: str) -> None:
    check_sql_writer(postgres_url, POSTGRESQL)
