"""With large events and a low memory limit, the relay and the consumer buffer only what fits."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pika
import pytest
from sqlalchemy import select
from sqlalchemy.orm import Session

from pillarbox import Event, Outbox, sqlite_engine
from pillarbox.brokers.rabbitmq.source import RabbitSource
from pillarbox.db.migrations.install import install
from pillarbox.db.schema import inbox_event
from services.waiting import wait_until
from tests.support.servers.rabbitmq_broker import bind_queue
from tests.support.servers.rabbitmq_management import without_limit_check

MIB = 1 << 20
RELAY_LIMIT, CONSUMER_LIMIT = 110 * MIB, 200 * MIB  # each uses half of its limit at startup
EVENTS, SIZE = 12, 8_000_000  # all within one batch, and within one prefetch

MODULE = """
from pillarbox import Consumer, Received

consumer = Consumer("stock", database={database!r}, broker={broker!r}, sources=["films", "others"])

@consumer.on("film.cut", atomic=True)  # Otherwise it would also write all payloads to SQLite, which is slow.
def handle(event: Received[dict]) -> None: ...
"""


def limit_memory(limit: int) -> Callable[[], None]:
    def apply() -> None:
        resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
        # Unlike a container's, this limit counts the whole stack of each thread, used or not.
        resource.setrlimit(resource.RLIMIT_STACK, (MIB, MIB))

    return apply


@pytest.mark.long
def test_events_that_together_exceed_the_memory_limit_are_published_and_consumed(
    rabbitmq_url: str, tmp_path: Path
) -> None:
    database = f"sqlite:///{tmp_path / 'shop.db'}"
    engine = sqlite_engine(database)
    install(engine, ["outbox", "inbox"])
    outbox = Outbox(engine, max_payload_bytes=2 * SIZE)
    for number in range(EVENTS):
        with Session(engine) as session, session.begin():
            film = Event({"frames": "x" * SIZE}, type="film.cut", aggregate=("film", str(number)))
            outbox.add(session, film, to=["films", "others"][number % 2])
    for name in ("films", "others"):
        bind_queue(rabbitmq_url, name, f"stock.{name}")
    pillarbox = [sys.executable, "-m", "pillarbox"]
    relay = [*pillarbox, "relay", "--database", database, "--broker", rabbitmq_url, "--until-empty", "--timeout", "90"]
    subprocess.run(relay, preexec_fn=limit_memory(RELAY_LIMIT), check=True, timeout=120)
    (tmp_path / "stock.py").write_text(MODULE.format(database=database, broker=without_limit_check(rabbitmq_url)))
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    consumer = subprocess.Popen(
        [*pillarbox, "consume", "stock:consumer"], preexec_fn=limit_memory(CONSUMER_LIMIT), env=environment
    )

    def applied() -> int:
        with engine.connect() as connection:
            return len(connection.execute(select(inbox_event.c.event_id)).all())

    try:
        wait_until(lambda: applied() == EVENTS or consumer.poll() is not None, 60)
    finally:
        consumer.terminate()
        assert consumer.wait(20) == 0
    engine.dispose()


@pytest.mark.matrix("once")
def test_rabbitmq_consumer_buffers_no_more_than_its_prefetch_limit(each_rabbitmq_url: str) -> None:
    """The broker offers 40 MB at once. The consumer leaves the excess unread on the socket."""
    queues = ["films", "songs", "books", "others"]
    with closing(pika.BlockingConnection(pika.URLParameters(each_rabbitmq_url))) as connection:
        channel = connection.channel()
        for queue in queues:
            channel.queue_declare(queue, durable=True)
            for _ in range(10):
                channel.basic_publish("", queue, b"x" * MIB)
    source = RabbitSource(each_rabbitmq_url, "stock", [f"queue:{queue}" for queue in queues], prefetch_bytes=2 * MIB)
    source.open()
    peak = received = 0
    deadline = time.monotonic() + 60
    while received < 40 and time.monotonic() < deadline:
        time.sleep(0.02)  # simulate a handler
        peak = max(peak, source.buffered_bytes)
        messages = source.poll(1.0, 1)
        source.acknowledge(messages)
        received += len(messages)
    source.close()
    assert received == 40
    assert 2 * MIB <= peak <= 4 * MIB
