"""Held rows without a hold are found a page at a time, however many others are held."""

import pytest
from sqlalchemy import Connection

from pillarbox.relay.polling.parked import SCAN_PAGE_SIZE, LostHoldScanner, release_unheld_rows
from tests.sql_outbox import SqlOutbox

LONG, GONE, LAST = 5, SCAN_PAGE_SIZE + 30, 2 * SCAN_PAGE_SIZE + 50


@pytest.fixture(autouse=True)
def held(outbox: SqlOutbox) -> None:
    """Two partitions with a held row of each of many keys, and 3 pages of them in one; one hold is gone."""
    moment = "'2020-01-01'" if outbox.dialect != "postgresql" else "timestamptz '2020-01-01'"
    rows = [(number, key_hash, key_hash) for number in (0, 1) for key_hash in range(1, LAST + 1)]
    rows += [(0, LONG, 1_000 + extra) for extra in range(3 * SCAN_PAGE_SIZE)]
    holds = [
        (number, key_hash) for number, key_hash, event in rows if event == key_hash and (number, key_hash) != (1, GONE)
    ]
    with outbox.engine.begin() as connection:
        for table in ("outbox_hold", "outbox_parked"):
            connection.exec_driver_sql(f"DELETE FROM {table}")
        values = ", ".join(f"({n}, {event}, 0, {key_hash}, 'HELD', 1, 7, '', {moment})" for n, key_hash, event in rows)
        connection.exec_driver_sql(
            "INSERT INTO outbox_parked (partition_no, id, destination_no, key_hash, state, attempts, destination_hash, error, error_at)"
            f" VALUES {values}"
        )
        values = ", ".join(f"({n}, {key_hash}, 7, 'dead', 1, {moment}, 'things', '')" for n, key_hash in holds)
        connection.exec_driver_sql(
            "INSERT INTO outbox_hold (partition_no, key_hash, destination_hash, mode, head_id, since, destination, reason)"
            f" VALUES {values}"
        )


def test_the_walk_comes_by_everywhere_and_begins_again(outbox: SqlOutbox) -> None:
    walk = LostHoldScanner()
    with outbox.engine.begin() as connection:
        looks = [walk.scan(connection, [0, 1]) for _ in range(6)]
    assert looks[0] == []
    assert [look for look in looks if look] == [[(1, GONE)]] * 2
    assert walk.scan(connection, []) == []


def test_what_has_lost_its_hold_comes_due_and_nothing_else_does(outbox: SqlOutbox) -> None:
    with outbox.engine.begin() as connection:
        assert release_unheld_rows(connection, [(1, GONE), (1, GONE + 1), (0, LONG)]) == 1
    with outbox.engine.begin() as connection:
        assert in_retry(connection) == [(1, GONE)]
        connection.exec_driver_sql("DELETE FROM outbox_hold WHERE key_hash = 5")
        assert release_unheld_rows(connection, [(0, LONG)]) == 3 * SCAN_PAGE_SIZE + 1


def test_a_hold_on_the_whole_destination_holds_them_all(outbox: SqlOutbox) -> None:
    with outbox.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE outbox_hold SET key_hash = -1 WHERE partition_no = 1 AND key_hash = 1")
        walk = LostHoldScanner()
        assert [walk.scan(connection, [0, 1]) for _ in range(4)] == [[]] * 4
        assert release_unheld_rows(connection, [(1, GONE), (1, 1)]) == 0


def in_retry(connection: Connection) -> list[tuple[int, int]]:
    rows = connection.exec_driver_sql("SELECT partition_no, key_hash FROM outbox_parked WHERE state = 'RETRY'").all()
    return [(row[0], row[1]) for row in rows]
