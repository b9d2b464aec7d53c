"""Databases that cut connections, refuse writes, lock rows, lose the relay's own tables, and whose clock jumps: nothing
is lost, nothing is given up, and the order of each key holds."""

import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random

import pytest
from sqlalchemy import Connection, make_url
from sqlalchemy.exc import DBAPIError

from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.brokers.publishing import Rejected
from pillarbox.db.schema import SCHEMA_VERSION
from pillarbox.events.partitions import PARTITIONS
from tests.crash.relay_harness import Lab
from tests.integration.relay.working import relay, wrong
from tests.waiting import wait_until

CUTS = 30


def at_work(lab: Lab, broker: MemoryPublisher, disturb: Callable[[], object], *names: str, lease: float = 2.0) -> None:
    """Relays under load, which is disturbed; in the end all is sent, in order, and shared fairly."""
    names = names or ("a",)
    relays = [relay(lab.url, broker, name, lease=lease, locks=1) for name in names]
    entered = [one.__enter__() for one in relays]
    try:
        with lab.load():
            wait_until(lambda: lab.sent() > 50 and fairly_shared(lab, names), 20, "the beginning")
            disturb()
            sent = lab.sent()
            wait_until(lambda: lab.sent() > sent + 50, lease + 15, "going on")
        wait_until(lambda: lab.waiting() == 0, lease + 20, "the end")
        wait_until(lambda: fairly_shared(lab, names), lease + 15, "sharing")
        assert wrong(lab, broker) == []
        assert [one.stats.dead for one in entered] == [0] * len(names)
    finally:
        for one in reversed(relays):
            one.__exit__(None, None, None)


def fairly_shared(lab: Lab, names: tuple[str, ...]) -> bool:
    each = [lab.owned_by(name) for name in names]
    return sum(each) == lab.one("SELECT COUNT(*) FROM outbox_partition") and max(each) - min(each) <= 1


def test_connections_that_are_cut_thirty_times_at_any_moment_lose_nothing(lab: Lab, broker: MemoryPublisher) -> None:
    def cut() -> None:
        dice = Random(3)
        assert sum(lab.world.cut() for _ in range(CUTS) if time.sleep(dice.random() * 0.2) is None) >= CUTS

    at_work(lab, broker, cut, "a", "b")


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_a_database_that_takes_no_writes_for_a_while_is_waited_for(lab: Lab, broker: MemoryPublisher) -> None:
    """As after a failover to a standby; on MySQL that is a setting of the whole server (fault tests)."""
    name = lab.world.engine.url.database

    def read_only() -> None:
        lab.execute(f"ALTER DATABASE {name} SET default_transaction_read_only = on")
        lab.world.cut()
        time.sleep(1.5)  # not for a result: so long it takes no writes
        with lab.world.engine.connect() as connection:
            connection.exec_driver_sql("SET default_transaction_read_only = off")
            connection.commit()
            connection.exec_driver_sql(f"ALTER DATABASE {name} RESET default_transaction_read_only")
            connection.commit()
        lab.world.cut()

    at_work(lab, broker, read_only)


def lock_all_rows(connection: Connection, table: str) -> bool:
    """Return False if the server chose this session, rather than the relay's, as the victim of a deadlock."""
    try:
        connection.exec_driver_sql(f"SELECT * FROM {table} FOR UPDATE").all()
    except DBAPIError as error:
        if "deadlock" not in str(error.orig).lower():
            raise
        connection.rollback()
        return False
    return True


def test_rows_that_a_foreign_session_keeps_locked_are_waited_for(lab: Lab, broker: MemoryPublisher) -> None:
    """Longer than the lock time-out, and longer than half a lease."""

    def lock() -> None:
        for table in ("outbox_partition", "outbox_ready"):
            with lab.world.engine.connect() as foreign:
                wait_until(partial(lock_all_rows, foreign, table), 30, f"locking {table}")
                time.sleep(1.5)  # not for a result: so long it keeps them
                foreign.rollback()

    at_work(lab, broker, lock)


@pytest.mark.matrix("each_case_and_database")
def test_deadlocks_with_a_foreign_session_are_tried_again(lab: Lab, broker: MemoryPublisher) -> None:
    """It locks what waits, and then the partitions: the other way round than a relay."""

    def provoke() -> None:
        for _ in range(10):
            # It may be the victim itself.
            with suppress(DBAPIError), lab.world.engine.begin() as foreign:
                foreign.exec_driver_sql("SELECT id FROM outbox_ready FOR UPDATE").all()
                foreign.exec_driver_sql("UPDATE outbox_partition SET lease_ms = lease_ms")

    at_work(lab, broker, provoke)


EDITS = [
    "DELETE FROM outbox_partition",
    "DELETE FROM outbox_relay",
    "UPDATE outbox_partition SET owner = 'nobody', token = token + 5",
    "UPDATE outbox_partition SET nonce = 1, low_watermark = 0, in_flight_max_id = 0",
    "UPDATE outbox_partition SET low_watermark = 1000000000, in_flight_max_id = 1000000000, owner = '', token = 0",
    "UPDATE outbox_meta SET partitions = 8",
    "UPDATE outbox_meta SET partitions = 32",
    f"UPDATE outbox_meta SET partitions = {PARTITIONS}",
]


def test_the_relay_s_own_tables_edited_by_hand_lose_nothing(lab: Lab, broker: MemoryPublisher) -> None:
    """Tables emptied, owners made up, marks too high, another number of partitions: one after the other."""

    def edit() -> None:
        for sql in EDITS:
            sent = lab.sent()
            lab.execute(sql)
            wait_until(lambda sent=sent: lab.sent() > sent + 50, 15, f"going on after {sql}")

    at_work(lab, broker, edit)


def test_held_events_whose_hold_was_deleted_go_out_with_the_next_sweep(lab: Lab) -> None:
    broker = MemoryPublisher(lambda message: Rejected("no", permanent=True) if message.payload == b"bad" else None)
    lab.add("k", payload=b"bad")
    lab.add("k", "k", "k")
    with relay(lab.url, broker):
        wait_until(lambda: lab.one("SELECT COUNT(*) FROM outbox_parked WHERE state = 'HELD'") == 3, 10, "the hold")
    lab.execute("DELETE FROM outbox_hold")
    with relay(lab.url, broker):  # its first housekeeping has a sweep
        wait_until(lambda: lab.sent() == 3, 10, "the three")
    assert lab.one("SELECT COUNT(*) FROM outbox_parked WHERE state = 'DEAD'") == 1


def test_the_database_s_clock_jumps_by_an_hour_and_back(lab: Lab, broker: MemoryPublisher) -> None:
    """Seen from its new time, leases ended an hour ago, or end in an hour, which no relay can have written."""
    hour = "interval '1 hour'" if lab.world.is_postgres else "INTERVAL 1 HOUR"

    def jump() -> None:
        for way in "-+":
            with lab.world.engine.begin() as connection:
                # In the order in which a relay renews, lest the two deadlock.
                connection.exec_driver_sql(f"UPDATE outbox_relay SET alive_until = alive_until {way} {hour}")
                connection.exec_driver_sql(f"UPDATE outbox_partition SET leased_until = leased_until {way} {hour}")
            sent = lab.sent()
            wait_until(lambda sent=sent: lab.sent() > sent + 50, 15, "going on")

    at_work(lab, broker, jump, "a", "b")


MADE = {
    "mysql": ("CREATE USER {0} IDENTIFIED BY 'x'", "GRANT ALL ON *.* TO {0}"),
    "postgres": (
        "CREATE ROLE {0} LOGIN",
        "GRANT ALL ON ALL TABLES IN SCHEMA public TO {0}",
        "GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {0}",
    ),
}
ACCOUNTS = {
    "locked": {
        "mysql": ("ALTER USER {0} ACCOUNT LOCK", "ALTER USER {0} ACCOUNT UNLOCK"),
        "postgres": ("ALTER ROLE {0} NOLOGIN", "ALTER ROLE {0} LOGIN"),
    },
    "full": {
        "mysql": ("ALTER USER {0} WITH MAX_USER_CONNECTIONS 1", "ALTER USER {0} WITH MAX_USER_CONNECTIONS 0"),
        "postgres": ("ALTER ROLE {0} CONNECTION LIMIT 1", "ALTER ROLE {0} CONNECTION LIMIT -1"),
    },
}


@pytest.mark.parametrize("how", ACCOUNTS)
def test_an_account_that_is_locked_or_has_no_connection_left_is_waited_for(
    lab: Lab, broker: MemoryPublisher, database_name: str, how: str
) -> None:
    user = f"u{secrets.token_hex(4)}"
    shut, open_again = (sql.format(user) for sql in ACCOUNTS[how][database_name])
    for sql in MADE[database_name]:
        lab.execute(sql.format(user))
    url = make_url(lab.url).set(username=user, password="x").render_as_string(hide_password=False)
    try:
        with relay(url, broker) as one:
            lab.add("k0")
            wait_until(lambda: one.stats.sent == 1, 20, "the first")
            lab.execute(shut)
            lab.world.cut()
            with suppress(DBAPIError):  # the test's own connection was cut, too
                lab.add("k0")
            lab.add("k0")
            wait_until(lambda: bool(one.health().details["waits_for"]) and not one.health().ready, 20, "a refusal")
            lab.execute(open_again)
            wait_until(lambda: lab.waiting() == 0 and one.health().ready, 30, "going on")
    finally:
        if database_name == "postgres":
            lab.execute(f"DROP OWNED BY {user}")
        lab.execute(f"DROP USER {user}")


def test_tables_of_another_version_are_waited_for(lab: Lab, broker: MemoryPublisher) -> None:
    lab.execute("UPDATE outbox_meta SET schema_version = 1")
    with relay(lab.url, broker) as one:
        lab.add("k0")
        wait_until(lambda: "PB-007" in str(one.health().details["waits_for"]), 20, "a refusal")
        lab.execute(f"UPDATE outbox_meta SET schema_version = {SCHEMA_VERSION}")
        wait_until(lambda: one.stats.sent == 1, 20, "going on")
