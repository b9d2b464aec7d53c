"""A pipeline from orders to a consumer's database, into which tests inject one inconsistency of each kind."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from pillarbox import Consumer, FailurePolicy, Received, RetryPolicy
from pillarbox.core.outbox.sql import insert
from pillarbox.db import clock
from pillarbox.effects import Effects
from pillarbox.events.ids import EventIdGenerator
from services.waiting import wait_until
from tests.support.cli.processes import Finished, Inline
from tests.support.cli.shop import Shop
from tests.support.servers.nats_server import Streams
from tests.support.servers.rabbitmq_broker import bind_queue
from tests.support.store.harness import event

QUERIES = ("--business", "SELECT event_id FROM orders", "--applied", "stock=SELECT event_id FROM reserved")


@dataclass
class Pipeline:
    """A shop, a broker and a consumer. The consumer's handler fails for the event whose ID is ``poison``."""

    inline: Inline
    shop: Shop
    topic: str
    source: str
    poison: str = ""

    def __post_init__(self) -> None:
        self.engine = create_engine(self.shop.database)  # has no statement timeout
        self.ids = EventIdGenerator()
        self.sql("CREATE TABLE orders (event_id VARCHAR(36))", "CREATE TABLE reserved (event_id VARCHAR(36))")

    def run(self, *arguments: str) -> Finished:
        return self.inline.run(*arguments, env=self.shop.env)

    def sql(self, *statements: str) -> None:
        with self.engine.begin() as connection:
            for statement in statements:
                connection.execute(text(statement.replace("NOW", clock.now(connection))))

    def order(self, count: int, key: str | None = None) -> list[str]:
        """Commit orders with their events and return the event IDs."""
        ids = [str(self.ids.new()) for _ in range(count)]
        base = event(event_type="order.created", schema_version=1, destination=self.topic)
        for start in range(0, count, 1_000):
            rows = [
                insert.build_row(base._replace(event_id=event_id, key=key or event_id))
                for event_id in ids[start : start + 1_000]
            ]
            with self.engine.begin() as connection:
                first = min(insert.insert(connection, rows))
                connection.execute(text(f"INSERT INTO orders SELECT event_id FROM pillarbox_event WHERE id >= {first}"))
        return ids

    def relay(self) -> None:
        result = self.run("relay", "--until-empty", "--timeout", "3000", "--json")
        assert result.json["remaining"] == 0, result.err

    @contextmanager
    def consuming(self) -> Iterator[Consumer]:
        connection_settings = {"database": self.shop.database, "broker": self.shop.broker, "sources": [self.source]}
        consumer = Consumer("stock", **connection_settings, failures=FailurePolicy(retry=RetryPolicy(max_attempts=1)))

        @consumer.on("order.created")
        def reserve(event: Received, session: Session) -> None:
            assert str(event.id) != self.poison, "no such article"
            session.execute(text(f"INSERT INTO reserved VALUES ('{event.id}')"))

        with consumer.start(60):
            yield consumer

    def wait_for_inbox_records(self, count: int) -> None:
        wait_until(lambda: self.shop.rows("SELECT COUNT(*) FROM pillarbox_inbox_event") == [(count,)], 60)

    def record_all_as_applied(self) -> None:
        """Write the inbox records and rows that a consumer would write for every published event."""
        sent = "FROM pillarbox_event e JOIN pillarbox_receipt r ON r.id = e.id"
        self.sql(
            f"INSERT INTO pillarbox_inbox_event SELECT 'stock', event_id, NOW {sent}",
            f"INSERT INTO reserved SELECT event_id {sent}",
        )

    def delete(self, event_id: str, *tables: str) -> None:
        ((row_id,),) = self.shop.rows(f"SELECT id FROM pillarbox_event WHERE event_id = '{event_id}'")
        for table in tables:
            condition = (
                f"id = {row_id}"
                if table in ("pillarbox_event", "pillarbox_receipt", "pillarbox_ready", "pillarbox_parked")
                else f"event_id = '{event_id}'"
            )
            self.sql(f"DELETE FROM {table} WHERE {condition}")

    def inject_inconsistencies(self, clean: int) -> dict[str, str]:
        """Inject the inconsistencies among ``clean`` healthy events. Return the affected event ID for each kind."""
        self.order(clean // 2)
        self.relay()
        injected = dict(zip(("orphan", "lost", "no_event", "dead"), self.order(4), strict=True))
        for kind in ("orphan", "lost", "no_event"):
            self.delete(injected[kind], "pillarbox_ready")
        self.delete(injected["no_event"], "pillarbox_event")
        self.shop.dead_letter_all()
        self.sql(  # confirmed by a leader that then crashed, so another record has this offset
            "INSERT INTO pillarbox_receipt SELECT id, 0, NOW, 'relay', 1, 0, 1 FROM pillarbox_event"
            f" WHERE event_id = '{injected['lost']}'"
        )
        later = ("ghost", "duplicate", "not_applied", "applied_twice", "no_business_row", "in_doubt")
        injected |= zip(later, self.order(len(later), "one key"), strict=True)
        self.relay()
        self.delete(injected["duplicate"], "pillarbox_receipt")
        assert self.run("requeue", injected["duplicate"]).code == 0
        self.order(1, "one key")
        self.order(clean - clean // 2 - 1)
        self.relay()
        (injected["behind"],) = self.order(1)
        self.relay()
        self.record_all_as_applied()
        for kind in ("lost", "not_applied", "behind", "in_doubt"):
            self.delete(injected[kind], "pillarbox_inbox_event", "reserved")
        self.delete(injected["ghost"], "pillarbox_receipt", "pillarbox_event", "orders")
        self.delete(injected["no_business_row"], "orders")
        self.sql(f"INSERT INTO reserved VALUES ('{injected['applied_twice']}')")
        with pytest.raises(TimeoutError):
            Effects("stock", self.engine).call(injected["in_doubt"], "charge", _time_out)
        self.order(2)  # in flight
        return injected

    def detectable(self, injected: dict[str, str]) -> list[tuple[str, str]]:
        """Return the inconsistencies that can be detected with this broker.

        A RabbitMQ queue cannot be read back, so a loss shows only at the consumer.
        """
        overrides = {"duplicate": "", "lost": "not_applied"} if self.shop.broker.startswith("amqp") else {}
        return sorted(
            (overrides.get(kind, kind), event_id) for kind, event_id in injected.items() if overrides.get(kind, kind)
        )

    def read_report(self, name: str) -> list[tuple[str, str]]:
        records = map(json.loads, (self.inline.folder / name).read_text().splitlines())
        return sorted((record["kind"], record["event_id"]) for record in records)


def _time_out(key: str) -> None:
    raise TimeoutError


@contextmanager
def open_pipeline(request: pytest.FixtureRequest, inline: Inline, pair: str) -> Iterator[Pipeline]:
    database, kind = pair.split("+")
    broker = (
        f"database+sqlite:///{inline.folder / 'log.db'}"
        if kind == "database"
        else request.getfixturevalue(f"{kind}_url")
    )
    topic = source = "orders"
    with ExitStack() as stack:
        if kind == "kafka":
            topic = source = request.getfixturevalue("make_topic")(3)
        elif kind == "nats":
            topic = source = stack.enter_context(closing(Streams(broker))).make()
        elif kind == "rabbitmq":
            bind_queue(broker, topic, f"stock.{topic}")
        pipeline = Pipeline(inline, Shop.create(request.getfixturevalue(f"{database}_url"), broker), topic, source)
        stack.callback(pipeline.engine.dispose)
        yield pipeline


KAFKA = pytest.param("mysql+kafka", marks=[pytest.mark.services, pytest.mark.kafka])
RABBITMQ = pytest.param("postgres+rabbitmq", marks=pytest.mark.services)
PAIRS = ["sqlite+database", KAFKA, RABBITMQ, pytest.param("sqlite+nats", marks=pytest.mark.services)]
