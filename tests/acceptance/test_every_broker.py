"""One application gives the same result on every broker. Only the broker's URL differs."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest
from sqlalchemy import Engine, create_engine, text

from pillarbox import Event, Outbox
from services.access import unique
from tests.support.cli.processes import Cli, Inline
from tests.support.servers.nats_server import Streams
from tests.support.servers.rabbitmq_management import with_api

KEYS, EVENTS_PER_ROUND, TIMEOUT = 8, 48, 120
TYPES = ("order.created", "order.paid", "order.paid")
CONSUMERS = ("stock", "mail")
APP = """
import os
from pathlib import Path
from sqlalchemy import text
from sqlalchemy.orm import Session
from pillarbox import FailurePolicy, Pillarbox, Received, RetryPolicy

pillarbox = Pillarbox(os.environ["DATABASE"], broker=os.environ["BROKER"])
source = os.environ["SOURCE"]

def add_consumer(role):
    # Tests share the brokers, so the names contain the source, which is unique.
    failures = FailurePolicy(retry=RetryPolicy(base=0.2, cap=0.2))
    consumer = pillarbox.consumer(f"{role}-{source}", sources=[source], failures=failures)

    def handle(event: Received, session: Session) -> None:
        assert event.source == source
        row = {"role": role, "key": event.key, "type": event.type, "n": event.payload["n"]}
        session.execute(text("INSERT INTO ledger (role, key, type, n) VALUES (:role, :key, :type, :n)"), row)
        if (role, event.payload["n"]) == ("stock", 3) and not Path("failed").exists():
            Path("failed").touch()
            raise TimeoutError

    consumer.on("order.created")(handle)
    consumer.on("order.paid")(handle)

add_consumer("stock")
add_consumer("mail")
"""


@pytest.fixture(
    params=[
        "database",
        pytest.param("kafka", marks=pytest.mark.kafka),
        "rabbitmq4",
        pytest.param("rabbitmq", marks=pytest.mark.long),
        "nats",
        "redis",
    ]
)
def broker(request: pytest.FixtureRequest) -> Iterator[dict[str, str]]:
    """Return the broker's URL and the source. Only Kafka's topic and the NATS stream are created, as the guides say."""
    name, source = request.param, unique("orders")
    url = name if name == "database" else request.getfixturevalue(f"{name}_url")
    with ExitStack() as stack:
        if name == "kafka":
            source = request.getfixturevalue("make_topic")(4)
        elif name == "nats":
            stack.enter_context(closing(Streams(url))).make("{}", "{}.>", name=source)
        yield {"BROKER": with_api(url) if name.startswith("rabbitmq") else url, "SOURCE": source}


@pytest.fixture
def engine(postgres_url: str) -> Iterator[Engine]:
    engine = create_engine(postgres_url)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE ledger (id SERIAL, role TEXT, key TEXT, type TEXT, n INTEGER)"))
    yield engine
    engine.dispose()


@pytest.mark.timeout(360)
@pytest.mark.matrix("once")
def test_each_consumer_applies_each_event_once_and_in_order(
    cli: Cli, inline: Inline, engine: Engine, postgres_url: str, broker: dict[str, str]
) -> None:
    (cli.folder / "shop.py").write_text(APP)
    env = {"PILLARBOX_APP": "shop:pillarbox", "DATABASE": postgres_url, **broker}
    assert inline.run("init", env={"PILLARBOX_DATABASE": postgres_url}).code == 0
    added: list[tuple[str, str, int]] = []

    def add_round() -> None:
        with engine.begin() as connection:
            for n in range(len(added), len(added) + EVENTS_PER_ROUND):
                key, event_type = f"order-{n % KEYS}", TYPES[n % len(TYPES)]
                Outbox().add(connection, Event({"n": n}, type=event_type, key=key), to=broker["SOURCE"])
                added.append((key, event_type, n))

    def read_ledger(role: str) -> list[tuple[str, str, int]]:
        query = text("SELECT key, type, n FROM ledger WHERE role = :role ORDER BY key, id")
        with engine.connect() as connection:
            return [*map(tuple, connection.execute(query, {"role": role}))]

    def has_applied_all() -> bool:
        return all(set(read_ledger(role)) == set(added) for role in CONSUMERS)

    add_round()  # These events are older than the consumers.
    with cli.started("run", env=env) as first, cli.started("run", env=env) as second:
        for process in (first, second):
            for role in CONSUMERS:
                process.wait_for(f"consumer {role}-{broker['SOURCE']}: reading", TIMEOUT)
        for process in (first, second):  # The second process also handles a round alone.
            add_round()
            process.until(has_applied_all, TIMEOUT)
            process.process.send_signal(signal.SIGTERM)
            assert process.ended(TIMEOUT).code == 0, process.err
            assert "may have missed" not in process.err

    assert (cli.folder / "failed").exists()
    for role in CONSUMERS:
        assert read_ledger(role) == sorted(added, key=lambda event: event[0])
