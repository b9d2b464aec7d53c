"""Transactions that cannot deadlock by themselves do not deadlock when their events are moved."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import Engine, NullPool, create_engine, text
from sqlalchemy.exc import DBAPIError

from pillarbox import Event, Outbox
from tests.support.outbox.shop import on_drivers

pytestmark = [pytest.mark.services, pytest.mark.matrix("each_case_and_database")]

THREADS = 6


@pytest.mark.matrix("once")
@on_drivers("postgres-psycopg", "mysql-pymysql", "mysql57-pymysql", "mariadb-pymysql")
@pytest.mark.parametrize(
    ("keys", "events_per_key", "rounds"),
    [(1, 3, 30), (2, 1, 30), (3, 80, 3), (1, 80, 3)],
    ids=["one-key", "two-keys", "large", "large-with-one-key"],
)
@pytest.mark.parametrize("isolation", ["REPEATABLE READ", "READ COMMITTED"])
def test_transactions_that_commit_at_the_same_moment_do_not_deadlock(
    engine: Engine, isolation: str, keys: int, events_per_key: int, rounds: int
) -> None:
    """The transactions share keys, but no row. In each round, another transaction overtakes two of the keys."""
    outbox = Outbox()
    writers = create_engine(engine.url, isolation_level=isolation, poolclass=NullPool)
    errors = []
    with engine.begin() as connection:
        last_id = connection.scalar(text("SELECT COALESCE(MAX(id), 0) FROM pillarbox_event"))

    def overtake() -> None:
        with engine.begin() as connection:
            outbox.add_all(connection, [Event({}, type="other", key=key) for key in "ab"], to="orders")

    before_commit = threading.Barrier(THREADS, action=overtake, timeout=60)
    after_commit = threading.Barrier(THREADS, timeout=60)

    def write(seed: int) -> None:
        rng = random.Random(seed)
        with writers.connect() as connection:
            for _ in range(rounds):
                for key in rng.sample("abcd", keys):
                    outbox.add_all(connection, [Event({}, type="mine", key=key)] * events_per_key, to="orders")
                connection.execute(text("INSERT INTO orders (name) VALUES ('mine')"))
                before_commit.wait()
                try:
                    connection.commit()
                except DBAPIError as error:
                    errors.append(str(error)[:120])
                    connection.rollback()
                after_commit.wait()

    with ThreadPoolExecutor(THREADS) as threads:
        list(threads.map(write, range(THREADS)))

    assert errors == []
    with engine.connect() as connection:
        stored = text(f"SELECT event_type, COUNT(*) FROM pillarbox_event WHERE id > {last_id} GROUP BY event_type")
        queued = text(f"SELECT COUNT(*) FROM pillarbox_event JOIN pillarbox_ready USING (id) WHERE id > {last_id}")
        counts = {"mine": THREADS * rounds * keys * events_per_key, "other": 2 * rounds}
        assert dict(connection.execute(stored).all()) == counts
        assert connection.scalar(queued) == sum(counts.values())
