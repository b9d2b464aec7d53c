"""With default settings on both sides, consumers behind PgBouncer finish a backlog and leave room for web requests."""

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine, text

from pillarbox import Event, Outbox, install
from pillarbox.core.inbox.sql import heartbeats
from services.waiting import wait_until
from tests.support.frameworks.serving import count, process
from tests.support.servers.own_pgbouncer import own_pgbouncer

pytestmark = [pytest.mark.services, pytest.mark.timeout(240)]

APPLICATION = """
import os, time
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, sessionmaker
from pillarbox import Pillarbox, Received
from pillarbox.effects import SAME_KEY, Effects

sessions = sessionmaker(create_engine(os.environ["SHOP"], connect_args={"prepare_threshold": None}))
box = Pillarbox(sessions, broker="database")
effects = Effects("billing", sessions) if os.environ["USES_EFFECTS"] else None

@box.consumer("billing", sources=["orders"]).on("order.placed")
def charge(event: Received, session: Session) -> None:
    if effects:
        effects.call(event, "charge", lambda key: time.sleep(0.2), in_doubt=SAME_KEY)
    else:
        time.sleep(0.2)

    sql = "INSERT INTO charge VALUES (:id, :process, now(), clock_timestamp())"
    session.execute(text(sql), {"id": event.id, "process": os.getpid()})
"""

MOST_AT_ONCE = """
    SELECT MAX(running) FROM (
        SELECT COUNT(*) AS running
        FROM charge a JOIN charge b ON b.process = a.process AND a.began BETWEEN b.began AND b.ended
        GROUP BY a.event_id
    ) counts
"""


@contextmanager
def run_shop(url: str, folder: Path, mode: str, *, processes: int, uses_effects: bool) -> Iterator[str]:
    """Yield the pooler's URL once each process has handled events of a backlog that outlasts the test."""
    install(url)
    with create_engine(url, poolclass=NullPool).begin() as connection:
        columns = "event_id text PRIMARY KEY, process int, began timestamptz, ended timestamptz"
        connection.execute(text(f"CREATE TABLE charge ({columns})"))
        Outbox().add_all(connection, [Event({}, type="order.placed", key=str(n)) for n in range(8_000)], to="orders")

    (folder / "shop.py").write_text(APPLICATION)
    defaults = f"pool_mode = {mode}\ndefault_pool_size = 20\nserver_round_robin = 0"
    fail_early = "query_wait_timeout = 15"  # By default, a client waits two minutes for a connection.
    with own_pgbouncer(url, f"{defaults}\n{fail_early}") as pooled_url, ExitStack() as stack:
        environment = os.environ | {"SHOP": pooled_url, "USES_EFFECTS": "yes" * uses_effects}
        for _ in range(processes):
            command = [sys.executable, "-m", "pillarbox", "--app", "shop:box", "run"]
            stack.enter_context(process(command, cwd=folder, env=environment))

        busy = "(SELECT 1 FROM charge GROUP BY process HAVING COUNT(*) >= 25) busy"
        wait_until(lambda: count(url, busy) == processes, 90, what="each process to handle events")
        yield pooled_url


def query(url: str, sql: str) -> int:
    with create_engine(url, poolclass=NullPool).connect() as connection:
        return connection.scalar(text(sql))


@pytest.mark.matrix("once")
@pytest.mark.parametrize(("mode", "processes"), [("transaction", 2), ("session", 2), ("transaction", 5)])
def test_handlers_with_effects_leave_connections_for_web_requests(
    postgres_url: str, tmp_path: Path, mode: str, processes: int
) -> None:
    with run_shop(postgres_url, tmp_path, mode, processes=processes, uses_effects=True) as pooled_url:
        # The request keeps its connection while the handlers continue.
        with create_engine(pooled_url, poolclass=NullPool).begin() as request:
            charged = request.scalar(text("SELECT COUNT(*) FROM charge"))
            wait_until(lambda: count(postgres_url, "charge") >= charged + 20, 60, what="more events")

        assert count(postgres_url, "pillarbox_inbox_parked WHERE attempts > 0") == 0
        assert query(postgres_url, MOST_AT_ONCE) == 3


@pytest.mark.long
def test_workers_do_not_grow_behind_a_pooler(postgres_url: str, tmp_path: Path) -> None:
    with run_shop(postgres_url, tmp_path, "transaction", processes=1, uses_effects=False):
        wait_until(lambda: count(postgres_url, "charge") >= 60, 60, what="more events")

    assert query(postgres_url, MOST_AT_ONCE) == 3


def test_processes_divide_the_pool_if_their_database_has_effects(postgres_url: str, tmp_path: Path) -> None:
    def count_workers_beside_six_processes() -> int:
        with create_engine(postgres_url, poolclass=NullPool).begin() as connection:
            for process_id in range(6):  # Seven processes with three workers each would take the whole pool.
                heartbeats.write(connection, "other", f"host-{process_id}-a", heartbeats.Report())

        return query(postgres_url, f"WITH charge AS (SELECT * FROM charge ORDER BY began DESC LIMIT 15) {MOST_AT_ONCE}")

    with run_shop(postgres_url, tmp_path, "transaction", processes=1, uses_effects=True):
        wait_until(lambda: count_workers_beside_six_processes() == 2, 60, interval=0.2)
