"""Held rows whose hold is missing are found page by page, however many other rows are held."""

import pytest
from sqlalchemy import Connection

from pillarbox.core.relay.sql.parked import SCAN_PAGE_SIZE, LostHoldScanner, release_unheld_rows
from tests.support.outbox.sql_outbox import SqlOutbox

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

LONG_KEY, UNHELD_KEY, LAST_KEY = 5, SCAN_PAGE_SIZE + 30, 2 * SCAN_PAGE_SIZE + 50


@pytest.fixture(autouse=True)
def held(outbox: SqlOutbox) -> None:
    """Create a held row for each of many keys in two partitions.

    ``LONG_KEY`` has three extra pages of rows in partition 0. ``UNHELD_KEY`` has no hold in partition 1.
    """
    moment = "'2020-01-01'" if outbox.dialect != "postgresql" else "timestamptz '2020-01-01'"
    rows = [(partition, key_hash, key_hash) for partition in (0, 1) for key_hash in range(1, LAST_KEY + 1)]
    rows += [(0, LONG_KEY, 1_000 + extra) for extra in range(3 * SCAN_PAGE_SIZE)]
    holds = [
        (partition, key_hash)
        for partition, key_hash, row_id in rows
        if row_id == key_hash and (partition, key_hash) != (1, UNHELD_KEY)
    ]
    with outbox.engine.begin() as connection:
        for table in ("pillarbox_hold", "pillarbox_parked"):
            connection.exec_driver_sql(f"DELETE FROM {table}")
        values = ", ".join(
            f"({n}, {row_id}, 0, {key_hash}, 'HELD', 1, 7, '', {moment})" for n, key_hash, row_id in rows
        )
        connection.exec_driver_sql(
            "INSERT INTO pillarbox_parked (partition_no, id, destination_no, key_hash, state, attempts,"
            " destination_hash, error, error_at)"
            f" VALUES {values}"
        )
        values = ", ".join(f"({n}, {key_hash}, 7, 'dead', 1, {moment}, 'things', '')" for n, key_hash in holds)
        connection.exec_driver_sql(
            "INSERT INTO pillarbox_hold (partition_no, key_hash,"
            " destination_hash, mode, head_id, since, destination, reason)"
            f" VALUES {values}"
        )


def test_scan_covers_every_key_and_then_starts_again(outbox: SqlOutbox) -> None:
    scanner = LostHoldScanner()
    with outbox.engine.begin() as connection:
        pages = [scanner.scan(connection, [0, 1]) for _ in range(6)]
    assert pages[0] == []
    assert [page for page in pages if page] == [[(1, UNHELD_KEY)]] * 2
    assert scanner.scan(connection, []) == []


def test_only_rows_without_a_hold_become_due(outbox: SqlOutbox) -> None:
    with outbox.engine.begin() as connection:
        assert release_unheld_rows(connection, [(1, UNHELD_KEY), (1, UNHELD_KEY + 1), (0, LONG_KEY)]) == 1
    with outbox.engine.begin() as connection:
        assert in_retry(connection) == [(1, UNHELD_KEY)]
        connection.exec_driver_sql("DELETE FROM pillarbox_hold WHERE key_hash = 5")
        assert release_unheld_rows(connection, [(0, LONG_KEY)]) == 3 * SCAN_PAGE_SIZE + 1


def test_hold_on_the_whole_destination_covers_every_key(outbox: SqlOutbox) -> None:
    with outbox.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE pillarbox_hold SET key_hash = -1 WHERE partition_no = 1 AND key_hash = 1")
        scanner = LostHoldScanner()
        assert [scanner.scan(connection, [0, 1]) for _ in range(4)] == [[]] * 4
        assert release_unheld_rows(connection, [(1, UNHELD_KEY), (1, 1)]) == 0


def test_relay_releases_no_row_that_has_failed_or_that_another_hold_blocks(outbox: SqlOutbox) -> None:
    """All rows have the same key. Only the first has lost its hold, and only partition 1 holds its destination."""
    outbox.run(
        "DELETE FROM pillarbox_parked WHERE partition_no = 1 OR id NOT BETWEEN 1000 AND 1004",
        f"DELETE FROM pillarbox_hold WHERE key_hash <> {LONG_KEY}",
        "UPDATE pillarbox_hold SET key_hash = -1 WHERE partition_no = 1",
        "UPDATE pillarbox_hold SET destination_hash = 8 WHERE partition_no = 0",
        "UPDATE pillarbox_parked SET destination_hash = 8 WHERE id = 1001",
        "UPDATE pillarbox_parked SET state = 'DEAD' WHERE id = 1002",
        "UPDATE pillarbox_parked SET state = 'DISCARDED' WHERE id = 1003",
        "UPDATE pillarbox_parked SET state = 'SCHEDULED' WHERE id = 1004",
    )

    outbox.relay().store.repair_parked_rows([0, 1])

    assert outbox.ordered_states() == ["RETRY", "HELD", "DEAD", "DISCARDED", "SCHEDULED"]


def in_retry(connection: Connection) -> list[tuple[int, int]]:
    rows = connection.exec_driver_sql("SELECT partition_no, key_hash FROM pillarbox_parked WHERE state = 'RETRY'").all()
    return [(row[0], row[1]) for row in rows]
