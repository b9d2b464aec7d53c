"""A relay in a gevent application must not block requests while it waits for the broker or for events."""

import os
import subprocess
import sys
import textwrap
from pathlib import Path
from types import ModuleType

import pytest

pytest.importorskip("gevent")

APPLICATION = """
    from gevent import monkey; monkey.patch_all()
    import gevent
    from sqlalchemy.orm import Session
    from pillarbox import Event, Outbox, install, relay_for, sqlite_engine
    from pillarbox.brokers.kafka.publisher import KafkaPublisher

    engine = sqlite_engine("sqlite:///shop.db")
    install(engine)
    outbox = Outbox(bind=engine)
    native_thread = gevent.monkey.get_original("_thread", "get_ident")
    event_loop_thread, calls = native_thread(), set()

    def record_thread(name):
        method = getattr(KafkaPublisher, name)

        def recorded(*arguments):
            calls.add((name, native_thread() == event_loop_thread))
            return method(*arguments)

        setattr(KafkaPublisher, name, recorded)

    for name in ("open", "begin", "_wait"):  # these block inside the C client
        record_thread(name)

    with Session(engine) as session, session.begin():
        outbox.add(session, Event({}, type="order.created"), to="orders")
    relay = relay_for("sqlite:///shop.db", "kafka://127.0.0.1:1")
    with relay.running():
        while relay.stats.outages == 0 or relay.stats.submitted == 0:  # wait for a failed connect and a probe
            gevent.sleep(0.05)
    print(sorted(name for name, on_event_loop in calls if on_event_loop), bool(calls))
"""

IDLE_APPLICATION = """
    from gevent import monkey; monkey.patch_all()
    import sys
    from unittest.mock import Mock
    import gevent
    from pillarbox import install, relay_for
    from tests.support.brokers.memory_publisher import MemoryPublisher
    from pillarbox.db.connections.engines import create_own_engine
    from pillarbox.core.relay.sql import wakeup

    wakeup.create_detector = Mock(wraps=wakeup.create_detector)
    install(create_own_engine(sys.argv[1]), ["outbox"])
    with relay_for(sys.argv[1], MemoryPublisher()).running():
        while not wakeup.create_detector.called:
            gevent.sleep(0.01)
        for _ in range(20):
            gevent.sleep(0.01)
"""


@pytest.mark.long
def test_unavailable_broker_does_not_block_the_gevent_loop(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(APPLICATION)],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip() == "[] True", "these blocking calls ran on the event loop's thread"
    assert "Traceback" not in done.stderr


@pytest.mark.long
def test_waiting_for_events_with_mysqlclient_does_not_block_the_gevent_loop(
    mysql_url: str, mysqldb: ModuleType
) -> None:
    folder = str(Path(str(mysqldb.__file__)).parents[1])
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(IDLE_APPLICATION), mysql_url.replace("+pymysql", "+mysqldb")],
        env=os.environ | {"PYTHONPATH": folder, "LD_LIBRARY_PATH": folder},
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert done.returncode == 0, done.stderr
