"""`status` names the session for whose lock the handlers wait."""

from pathlib import Path

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from pillarbox import Received, install
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.ops.sql.findings import Finding
from pillarbox.ops.status.diagnose import database
from pillarbox.ops.status.monitor import Monitor
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness
from services.waiting import wait_until
from tests.support.brokers.database import DatabaseUnderTest


@pytest.mark.parametrize(
    "database_name",
    ["postgres", *(pytest.param(name, marks=pytest.mark.long) for name in ("mysql", "mysql57", "mariadb"))],
    indirect=True,
)
def test_the_session_that_blocks_all_handlers_is_named_with_a_statement_that_ends_it(
    database_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeats, "INTERVAL_SECONDS", 0.2)
    monkeypatch.setattr(database, "GRACE_SECONDS", 1.0)
    engine, monitor_engine = create_engine(database_url), create_own_engine(database_url)
    install(engine)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE total (id integer PRIMARY KEY, n integer)"))
        connection.execute(text("INSERT INTO total VALUES (1, 0)"))
    harness = ConsumerHarness(DatabaseUnderTest(f"sqlite:///{tmp_path / 'broker.db'}"), engine)
    consumer, increment = harness.consumer(workers=2), text("UPDATE total SET n = n + 1 WHERE id = 1")

    @consumer.on("thing.happened")
    def count(event: Received, session: Session) -> None:
        session.execute(increment)

    def read_findings() -> list[Finding]:
        return [finding for finding in Monitor(monitor_engine).status().findings if "lock" in finding.title]

    harness.send(*[harness.message(n, key=str(n)) for n in range(4)])
    with engine.connect() as frozen:
        frozen.execute(increment)
        function = "pg_backend_pid" if engine.name == "postgresql" else "CONNECTION_ID"
        session_id = frozen.scalar(text(f"SELECT {function}()"))
        with consumer.start() as running:
            (finding,) = wait_until(read_findings, WAIT, interval=0.3)
            assert (finding.cause, finding.subject) == ("handler-stuck", str(session_id))
            with engine.connect() as operator:
                operator.exec_driver_sql(finding.commands[0])
            frozen.invalidate()
            running.wait_until(lambda: running.stats.applied == 4, WAIT)
    engine.dispose()
    monitor_engine.dispose()
