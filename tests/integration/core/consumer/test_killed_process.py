"""Two consumer processes, of which one is killed while it handles events."""

import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from sqlalchemy import text

from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from services.waiting import wait_until
from tests.support.brokers.rabbitmq import Rabbit
from tests.support.servers.rabbitmq_broker import queue_name

MODULE = """
    import time, os
    from sqlalchemy import text
    from sqlalchemy.orm import Session
    from pillarbox import Consumer, ConsumerSettings, Received

    consumer = Consumer(
        "stock", database={database!r}, broker={broker!r}, sources=[{source!r}], broker_options={{"prefetch": 200}},
        settings=ConsumerSettings(prefetch=200, competing=True)
    )

    @consumer.on("thing.happened")
    def handle(event: Received, session: Session) -> None:
        session.execute(
            text("INSERT INTO conformance_effect (event_id, note) VALUES (:id, :pid)"),
            {{"id": event.id, "pid": str(os.getpid())}},
        )
        time.sleep(0.1)
"""


@contextmanager
def consumer_process(folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    process = subprocess.Popen([sys.executable, "-m", "pillarbox", "consume", "stock:consumer"], cwd=folder)
    try:
        yield process
    finally:
        process.kill()
        process.wait(10)


def test_a_consumer_killed_with_a_large_prefetch_loses_nothing(
    rabbitmq_url: str, postgres_url: str, tmp_path: Path
) -> None:
    """The other process receives the prefetched messages, because only committed events were acknowledged."""
    engine, rabbit = consumer_engine(postgres_url), Rabbit(rabbitmq_url)
    install(engine, ["inbox"])
    harness = ConsumerHarness(rabbit, engine)
    module = MODULE.format(database=postgres_url, broker=rabbitmq_url, source=harness.source)
    (tmp_path / "stock.py").write_text(textwrap.dedent(module))
    sent = [harness.message(n) for n in range(40)]
    with ExitStack() as processes:
        victim, other = (processes.enter_context(consumer_process(tmp_path)) for _ in range(2))
        wait_until(
            lambda: rabbit.channel.queue_declare(queue_name(harness.source), passive=True).method.consumer_count == 2
        )
        harness.send(*sent)
        wait_until(lambda: set(harness.notes()) == {str(victim.pid), str(other.pid)})
        os.kill(victim.pid, signal.SIGKILL)
        wait_until(lambda: len(harness.effects()) >= len(sent))
    assert sorted(harness.effects()) == sorted(message.event_id for message in sent)
    assert harness.notes().count(str(victim.pid)) < len(sent) / 2
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM pillarbox_inbox_event")) == len(sent)
    engine.dispose()
    rabbit.connection.close()
