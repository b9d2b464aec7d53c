"""What an outbox and its alternatives cost the caller: the lab's programs without a fault, by turns, in one thread."""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from typing import Any
from uuid import uuid4

from confluent_kafka import TopicPartition
from sqlalchemy import Engine, insert
from sqlalchemy.orm import Session

from bench import machine
from bench.servers import NoServer, server_of, servers_of
from pillarbox import Inbox, Outbox
from pillarbox.cdc.switching import use_log
from pillarbox.db.engines import relay_engine
from pillarbox.events.destination import Topic
from pillarbox_lab.alarms import Alarm, lab_alarm, plain_engine
from pillarbox_lab.clients import open_sender
from pillarbox_lab.clients.kafka import processor
from pillarbox_lab.sandboxes import DatabaseSandbox, broker_sandbox, database_sandbox
from pillarbox_lab.strategies import STRATEGY_BY_ID
from pillarbox_lab.strategies.strategy import Shop
from tests.servers import PREFIX, read_settings

Programs = Iterator[tuple[str, Callable[[Alarm], object]]]
WARM_UP = 30


def add_parser(commands: Any) -> None:
    """``python -m bench alternatives``."""
    parser = commands.add_parser("alternatives", help="outbox, half message, Kafka transaction, two-phase commit")
    parser.add_argument("--database", choices=("mysql", "mariadb"), default="mysql")
    parser.add_argument("--requests", type=int, default=300)
    parser.set_defaults(run=run, table=as_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Milliseconds of each program. No relay runs: what it costs is not the caller's time (see ``drain``)."""
    if (rocketmq := read_settings().get(f"{PREFIX}ROCKETMQ")) is None:
        raise NoServer("RocketMQ is not up: python -m services up rocketmq")
    kafka = server_of("kafka").url
    with ExitStack() as stack:
        database = stack.enter_context(database_sandbox(server_of(options.database).url, "bench"))
        shop = _engine(stack, database.shop_url)
        programs = dict(_in_the_database(stack, shop, database))
        programs.update(_from_the_log(stack, server_of(options.database).url))
        programs.update(_in_the_broker(stack, shop, kafka, rocketmq))
        programs.update(_forwarding(stack, _engine(stack, database.consumers_url), kafka))
        times: dict[str, list[float]] = {name: [] for name in programs}
        for _ in range(WARM_UP + options.requests):
            for name, program in programs.items():
                alarm, began = _alarm(), time.perf_counter()
                program(alarm)
                times[name].append((time.perf_counter() - began) * 1000)
    cuts = {name: statistics.quantiles(each[WARM_UP:], n=100) for name, each in times.items()}
    return {
        "bench": "alternatives",
        **servers_of(options.database, "kafka"),
        "requests": options.requests,
        "milliseconds": {name: {"p50": round(at[49], 2), "p99": round(at[98], 2)} for name, at in cuts.items()},
        "machine": machine.facts(),
    }


def _in_the_database(stack: ExitStack, shop: Engine, database: DatabaseSandbox) -> Programs:
    other = _engine(stack, database.downstream().shop_url)
    elsewhere = Outbox(bind=other)

    def row_alone(alarm: Alarm) -> None:
        with Session(shop) as session, session.begin():
            session.execute(insert(lab_alarm).values(alarm.row))

    def two_phases(alarm: Alarm) -> None:
        """XA over two databases, the second standing in for a queue; no coordinator's log, which would add a write."""
        with Session(other, binds={lab_alarm: shop}, twophase=True) as session, session.begin():
            session.execute(insert(lab_alarm).values(alarm.row))
            elsewhere.add(session, alarm.event, to="alarms")

    yield "the row alone", row_alone
    yield "outbox", partial(STRATEGY_BY_ID["S5"].program, Shop(shop, Topic("alarms"), outbox=Outbox(bind=shop)))
    yield "two-phase commit", two_phases


def _from_the_log(stack: ExitStack, server: str) -> Programs:
    url = stack.enter_context(database_sandbox(server, "bench")).shop_url
    use_log(relay_engine(url))
    shop = _engine(stack, url)
    yield (
        "outbox, read from the log",
        partial(STRATEGY_BY_ID["S5"].program, Shop(shop, Topic("alarms"), outbox=Outbox(shop))),
    )


def _in_the_broker(stack: ExitStack, engine: Engine, kafka: str, rocketmq: str) -> Programs:
    def shop_on(url: str) -> Shop:
        to = stack.enter_context(broker_sandbox(url, "bench")).destination
        return Shop(engine, to, stack.enter_context(closing(open_sender(url, to, to.name))))

    yield "Kafka transaction", partial(STRATEGY_BY_ID["S4"].program, shop_on(kafka))
    shop = shop_on(rocketmq)
    yield "half message", partial(STRATEGY_BY_ID["S7"].program, shop)
    yield "a check-back's query", lambda alarm: STRATEGY_BY_ID["S7"].check_back(shop, alarm.event_id, 0.0)


def _forwarding(stack: ExitStack, engine: Engine, kafka: str) -> Programs:
    """A consumer's transaction for so many events that it has fetched, with one output for each."""
    source, output = (stack.enter_context(broker_sandbox(kafka, "bench")).destination.name for _ in range(2))
    consumer, producer = stack.enter_context(processor(kafka, source, source, {}))
    until = time.monotonic() + 30
    while not consumer.assignment():
        consumer.poll(0.1)
        if time.monotonic() > until:
            raise NoServer("Kafka assigned no partitions in 30 s")
    inbox, outbox = Inbox("bench"), Outbox(bind=engine)

    def by_kafka(count: int, alarm: Alarm) -> None:
        consumer.poll(0)  # or it leaves the group
        producer.begin_transaction()
        for _ in range(count):
            producer.produce(output, b'{"device":"sensor","celsius":90}', alarm.device, headers={"id": str(uuid4())})
        producer.send_offsets_to_transaction([TopicPartition(source, 0, 0)], consumer.consumer_group_metadata(), 10)
        producer.commit_transaction(10)

    def by_database(count: int, _: Alarm) -> None:
        alarms = [_alarm() for _ in range(count)]
        with Session(engine) as session, session.begin():
            inbox.once_each(session, [one.event_id for one in alarms])
            outbox.add_all(session, [one.event for one in alarms], to=output)

    for count in (1, 100):
        yield f"forward {count}, Kafka transaction", partial(by_kafka, count)
        yield f"forward {count}, inbox and outbox", partial(by_database, count)


def _alarm() -> Alarm:
    return Alarm(str(uuid4()), "sensor", 90)


def _engine(stack: ExitStack, url: str) -> Engine:
    engine = plain_engine(url)
    stack.callback(engine.dispose)
    return engine


def as_table(summary: dict[str, Any]) -> str:
    """For people."""
    rows = (f"{name:32} {at['p50']:>8.2f} {at['p99']:>8.2f}" for name, at in summary["milliseconds"].items())
    return "\n".join([f"{'ms on ' + summary['database']:32} {'p50':>8} {'p99':>8}", *rows])
