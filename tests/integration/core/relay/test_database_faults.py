"""Database faults lose no events, create no dead letters, and preserve the order of each key.

The faults are terminated connections, rejected writes, locked rows, damaged relay tables and clock jumps.
"""

import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from random import Random

import pytest
from sqlalchemy import Connection, make_url
from sqlalchemy.exc import DBAPIError

from pillarbox.brokers.publishing import Rejected
from pillarbox.db.schema import SCHEMA_VERSION
from pillarbox.events.partitions import PARTITIONS
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.relay.process_harness import RelayHarness
from tests.support.relay.running import find_delivery_problems, running_relay

pytestmark = pytest.mark.matrix("each_case")

CUTS = 30


def run_with_fault(
    harness: RelayHarness, broker: MemoryPublisher, inject_fault: Callable[[], object], *names: str, lease: float = 2.0
) -> None:
    """Inject a fault while relays run under load. Assert ordered delivery of all events and a fair assignment."""
    names = names or ("a",)
    relays = [running_relay(harness.url, broker, name, lease=lease, locks=1) for name in names]
    entered = [context.__enter__() for context in relays]
    try:
        with harness.load():
            wait_until(
                lambda: harness.sent() > 50 and fairly_shared(harness, names), 20, "the first events to be published"
            )
            inject_fault()
            sent = harness.sent()
            wait_until(lambda: harness.sent() > sent + 50, lease + 15, "publishing to continue")
        wait_until(lambda: harness.waiting() == 0, lease + 20, "all events to be published")
        wait_until(lambda: fairly_shared(harness, names), lease + 15, "a fair assignment")
        assert find_delivery_problems(harness, broker) == []
        assert [started.stats.dead for started in entered] == [0] * len(names)
    finally:
        for context in reversed(relays):
            context.__exit__(None, None, None)


def fairly_shared(harness: RelayHarness, names: tuple[str, ...]) -> bool:
    counts = [harness.owned_by(name) for name in names]
    return sum(counts) == harness.scalar("SELECT COUNT(*) FROM pillarbox_partition") and max(counts) - min(counts) <= 1


@pytest.mark.long
def test_terminating_connections_thirty_times_loses_no_events(harness: RelayHarness, broker: MemoryPublisher) -> None:
    def cut() -> None:
        rng = Random(3)
        assert sum(harness.database.cut() for _ in range(CUTS) if time.sleep(rng.random() * 0.2) is None) >= CUTS

    run_with_fault(harness, broker, cut, "a", "b")


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_relay_waits_while_the_database_is_read_only(harness: RelayHarness, broker: MemoryPublisher) -> None:
    """This resembles a failover to a standby. test_own_mysql.py covers MySQL, where the setting is server-wide."""
    name = harness.database.engine.url.database

    def read_only() -> None:
        harness.execute(f"ALTER DATABASE {name} SET default_transaction_read_only = on")
        harness.database.cut()
        time.sleep(1.5)  # the duration of the fault
        with harness.database.engine.connect() as connection:
            connection.exec_driver_sql("SET default_transaction_read_only = off")
            connection.commit()
            connection.exec_driver_sql(f"ALTER DATABASE {name} RESET default_transaction_read_only")
            connection.commit()
        harness.database.cut()

    run_with_fault(harness, broker, read_only)


def execute_beside_relays(connection: Connection, *statements: str) -> None:
    """Execute statements in one transaction, and leave it open.

    A statement on a whole table locks the rows in no particular order, so it can deadlock with a relay. If the server
    chooses this session as the victim, the fault has not been injected yet, and the statements run again.
    """

    def execute() -> bool:
        try:
            for sql in statements:
                connection.exec_driver_sql(sql).close()
        except DBAPIError as error:
            if "deadlock" not in str(error.orig).lower():
                raise
            connection.rollback()
            return False
        return True

    wait_until(execute, 30, f"the end of {statements}")


def test_relay_waits_for_rows_locked_by_another_session(harness: RelayHarness, broker: MemoryPublisher) -> None:
    """The locks are held for longer than the lock timeout and longer than half a lease."""

    def lock() -> None:
        for table in ("pillarbox_partition", "pillarbox_ready"):
            with harness.database.engine.connect() as other_session:
                execute_beside_relays(other_session, f"SELECT * FROM {table} FOR UPDATE")
                time.sleep(1.5)  # how long the locks are held
                other_session.rollback()

    run_with_fault(harness, broker, lock)


@pytest.mark.matrix("once")
def test_deadlocks_with_another_session_are_retried(harness: RelayHarness, broker: MemoryPublisher) -> None:
    """The other session locks the ready rows before the partitions, which is the opposite of the relay's order."""

    def provoke() -> None:
        for _ in range(10):
            # The server may choose this session as the deadlock victim.
            with suppress(DBAPIError), harness.database.engine.begin() as other_session:
                other_session.exec_driver_sql("SELECT id FROM pillarbox_ready FOR UPDATE").all()
                other_session.exec_driver_sql("UPDATE pillarbox_partition SET lease_ms = lease_ms")

    run_with_fault(harness, broker, provoke)


EDITS = [
    "DELETE FROM pillarbox_partition",
    "DELETE FROM pillarbox_relay",
    "UPDATE pillarbox_partition SET owner = 'nobody', token = token + 5",
    "UPDATE pillarbox_partition SET nonce = 1, low_watermark = 0, in_flight_max_id = 0",
    "UPDATE pillarbox_partition SET low_watermark = 1000000000, in_flight_max_id = 1000000000, owner = '', token = 0",
    "UPDATE pillarbox_meta SET partitions = 8",
    "UPDATE pillarbox_meta SET partitions = 32",
    f"UPDATE pillarbox_meta SET partitions = {PARTITIONS}",
]


def test_manual_edits_to_the_relay_tables_lose_no_events(harness: RelayHarness, broker: MemoryPublisher) -> None:
    """The edits empty tables, invent owners, raise watermarks too far, and change the number of partitions."""

    def edit() -> None:
        for sql in EDITS:
            sent = harness.sent()
            with harness.database.engine.connect() as other_session:
                execute_beside_relays(other_session, sql)
                other_session.commit()
            wait_until(lambda sent=sent: harness.sent() > sent + 50, 15, f"publishing to continue after {sql}")

    run_with_fault(harness, broker, edit)


def test_held_events_whose_hold_was_deleted_are_published_after_the_next_sweep(harness: RelayHarness) -> None:
    broker = MemoryPublisher(
        lambda message: Rejected("no", scope="event", certain=True) if message.payload == b"bad" else None
    )
    harness.add("k", payload=b"bad")
    harness.add("k", "k", "k")
    with running_relay(harness.url, broker):
        wait_until(
            lambda: harness.scalar("SELECT COUNT(*) FROM pillarbox_parked WHERE state = 'HELD'") == 3, 10, "the hold"
        )
    harness.execute("DELETE FROM pillarbox_hold")
    with running_relay(harness.url, broker):  # a new relay starts with a sweep
        wait_until(lambda: harness.sent() == 3, 10, "the held events")
    assert harness.scalar("SELECT COUNT(*) FROM pillarbox_parked WHERE state = 'DEAD'") == 1


def test_relays_survive_the_database_clock_jumping_by_an_hour_and_back(
    harness: RelayHarness, broker: MemoryPublisher
) -> None:
    """After a jump, the leases appear to have expired an hour ago, or to last an hour longer than is possible."""
    hour = "interval '1 hour'" if harness.database.is_postgres else "INTERVAL 1 HOUR"

    def jump() -> None:
        for sign in "-+":
            with harness.database.engine.connect() as other_session:
                execute_beside_relays(
                    other_session,
                    f"UPDATE pillarbox_relay SET alive_until = alive_until {sign} {hour}",
                    f"UPDATE pillarbox_partition SET leased_until = leased_until {sign} {hour}",
                )
                other_session.commit()
            sent = harness.sent()
            wait_until(lambda sent=sent: harness.sent() > sent + 50, 15, "publishing to continue")

    run_with_fault(harness, broker, jump, "a", "b")


CREATE_ACCOUNT = {
    "mysql": ("CREATE USER {0} IDENTIFIED BY 'x'", "GRANT ALL ON *.* TO {0}"),
    "postgres": (
        "CREATE ROLE {0} LOGIN",
        "GRANT ALL ON ALL TABLES IN SCHEMA public TO {0}",
        "GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {0}",
    ),
}
ACCOUNT_FAULTS = {
    "locked": {
        "mysql": ("ALTER USER {0} ACCOUNT LOCK", "ALTER USER {0} ACCOUNT UNLOCK"),
        "postgres": ("ALTER ROLE {0} NOLOGIN", "ALTER ROLE {0} LOGIN"),
    },
    "full": {
        "mysql": ("ALTER USER {0} WITH MAX_USER_CONNECTIONS 1", "ALTER USER {0} WITH MAX_USER_CONNECTIONS 0"),
        "postgres": ("ALTER ROLE {0} CONNECTION LIMIT 1", "ALTER ROLE {0} CONNECTION LIMIT -1"),
    },
}


@pytest.mark.matrix("once")
@pytest.mark.parametrize("fault", ACCOUNT_FAULTS)
def test_relay_waits_while_its_account_is_locked_or_out_of_connections(
    harness: RelayHarness, broker: MemoryPublisher, database_name: str, fault: str
) -> None:
    user = f"u{secrets.token_hex(4)}"
    block, unblock = (sql.format(user) for sql in ACCOUNT_FAULTS[fault][database_name])
    for sql in CREATE_ACCOUNT[database_name]:
        harness.execute(sql.format(user))
    url = make_url(harness.url).set(username=user, password="x").render_as_string(hide_password=False)
    try:
        with running_relay(url, broker) as active_relay:
            harness.add("k0")
            wait_until(lambda: active_relay.stats.sent == 1, 20, "the first event")
            harness.execute(block)
            harness.database.cut()
            with suppress(DBAPIError):  # the test's own connection was cut, too
                harness.add("k0")
            harness.add("k0")
            wait_until(
                lambda: bool(active_relay.health().errors) and not active_relay.health().ready,
                20,
                "a refusal",
            )
            harness.execute(unblock)
            wait_until(lambda: harness.waiting() == 0 and active_relay.health().ready, 30, "publishing to continue")
    finally:
        if database_name == "postgres":
            harness.execute(f"DROP OWNED BY {user}")
        harness.execute(f"DROP USER {user}")


def test_relay_waits_while_the_schema_has_another_version(harness: RelayHarness, broker: MemoryPublisher) -> None:
    harness.execute("UPDATE pillarbox_meta SET schema_version = 99")
    with running_relay(harness.url, broker) as active_relay:
        harness.add("k0")
        wait_until(lambda: "PB-007" in str(active_relay.health().errors), 20, "a refusal")
        harness.execute(f"UPDATE pillarbox_meta SET schema_version = {SCHEMA_VERSION}")
        wait_until(lambda: active_relay.stats.sent == 1, 20, "publishing to continue")
