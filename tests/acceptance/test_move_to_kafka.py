"""Follows "Move from the database to Kafka" in docs/guides/brokers.md while an application keeps adding events."""

import itertools
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
from sqlalchemy import Engine, create_engine, text

from pillarbox import Event, Outbox
from services.waiting import wait_until
from tests.support.cli.processes import Cli, Inline, Started
from tests.support.cli.shop import Shop
from tests.support.plugins.services_fixtures import MakeTopic

KEYS = 5
TIMEOUT = 90
APP = """
import os
from sqlalchemy import text
from sqlalchemy.orm import Session
from pillarbox import FailurePolicy, Pillarbox, Received, RetryPolicy

pillarbox = Pillarbox(os.environ["DATABASE"], broker=os.environ["BROKER"])

def add_consumer(name):
    retry = RetryPolicy(base=0.1, cap=0.3, max_attempts=30_000)
    failures = FailurePolicy(retry=retry, on_error={PermissionError: "dead_letter"})

    @pillarbox.consumer(name, sources=[os.environ["TOPIC"]], failures=failures).on("order.created")
    def handle(event: Received, session: Session) -> None:
        values = {"name": name, "n": event.payload["n"]}
        if fault := session.scalar(text("SELECT kind FROM faults WHERE consumer = :name AND n = :n"), values):
            print(name, fault, flush=True)
            raise PermissionError if fault == "dead" else TimeoutError
        session.execute(text("INSERT INTO effects (consumer, n) VALUES (:name, :n)"), values)

add_consumer("stock")
add_consumer("mail")
"""
# Each consumer has one event that becomes a dead letter, and one that is retried until the test deletes its row.
FAULTS = "('stock', 1, 'dead'), ('mail', 2, 'dead'), ('stock', 3, 'retry'), ('mail', 4, 'retry')"
CONSUMERS = ("stock", "mail")


@contextmanager
def traffic(engine: Engine, topic: str) -> Iterator[list[int]]:
    """Commit numbered events until the block ends. Yield the numbers that are committed so far."""
    stopped, committed = threading.Event(), list[int]()
    outbox = Outbox(bind=engine)

    def add_events() -> None:
        for n in itertools.takewhile(lambda _: not stopped.wait(0.03), itertools.count()):
            with engine.begin() as connection:
                outbox.add(connection, Event({"n": n}, type="order.created", key=str(n % KEYS)), to=topic)
            committed.append(n)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(add_events)
        try:
            yield committed
        finally:
            stopped.set()
    writer.result()


def stop(process: Started) -> None:
    process.process.send_signal(signal.SIGTERM)
    assert process.ended(TIMEOUT).code == 0, process.err


@pytest.mark.timeout(360)
@pytest.mark.long
def test_no_event_is_lost_repeated_or_reordered_by_the_move(
    cli: Cli, inline: Inline, postgres_url: str, kafka_url: str, make_topic: MakeTopic, request: pytest.FixtureRequest
) -> None:
    shop, topic = Shop.create(postgres_url, "database"), make_topic(3)  # step 1
    shop.execute("CREATE TABLE effects (id SERIAL, consumer TEXT, n INTEGER)")
    shop.execute(f"CREATE TABLE faults AS SELECT * FROM (VALUES {FAULTS}) AS f (consumer, n, kind)")
    engine = create_engine(postgres_url)
    request.addfinalizer(engine.dispose)
    (cli.folder / "shop.py").write_text(APP)
    old = {"PILLARBOX_APP": "shop:pillarbox", "DATABASE": postgres_url, "TOPIC": topic, "BROKER": "database"}

    def handled(consumer: str) -> list[int]:
        with engine.connect() as connection:
            return list(connection.scalars(text(f"SELECT n FROM effects WHERE consumer = '{consumer}' ORDER BY id")))

    def lag() -> dict[str, int]:
        consumers = inline.run("status", "--json", env=shop.env).json["consumers"]
        return {consumer["consumer"]: consumer["waiting"] for consumer in consumers}

    def replay(consumer: str) -> None:
        shop.execute(f"DELETE FROM faults WHERE consumer = '{consumer}' AND kind = 'dead'")
        result = cli.run("failures", "replay", "--consumer", consumer, "--all", "--reason", "move", "--yes", env=old)
        assert result.code == 0, result.err

    with ExitStack() as application:
        with cli.started("run", env=old) as before:
            before.wait_for("consumer mail: reading", TIMEOUT)
            committed = application.enter_context(traffic(engine, topic))
            faults = [f"{name} {kind}" for name in CONSUMERS for kind in ("dead", "retry")]
            before.until(lambda: all(fault in before.out for fault in faults), TIMEOUT)
            assert cli.run("switch-broker", "--broker", kafka_url, "--reason", "move", env=old).code == 0  # step 2
            before.wait_for("[PB-155]", TIMEOUT)
            for consumer in CONSUMERS:  # step 3
                replay(consumer)
            shop.execute("DELETE FROM faults WHERE kind = 'retry'")
            wait_until(lambda: lag() == {"stock": 0, "mail": 0}, TIMEOUT, interval=0.2)
            stop(before)  # step 4
        assert len(handled("stock")) < len(committed)

        with cli.started("run", env=old | {"BROKER": kafka_url}) as after:
            backlog_end = len(committed)
            after.until(lambda: len(handled("stock")) > backlog_end + 10, TIMEOUT)
            application.close()
            after.until(lambda: all(set(handled(name)) == set(committed) for name in CONSUMERS), TIMEOUT)
            stop(after)

    for consumer in CONSUMERS:
        assert sorted(handled(consumer)) == committed
        for key in range(KEYS):
            of_key = [n for n in handled(consumer) if n % KEYS == key]
            assert of_key == sorted(of_key), (consumer, key)
