"""Compare the latency that an outbox and its alternatives add to a request.

The lab's strategies run in turn on one thread, without injected faults.
"""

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
from bench.servers import NoServerError, describe_servers, find_server
from pillarbox import Inbox, Outbox
from pillarbox.cdc.switching import use_log
from pillarbox.db.connections.engines import relay_engine
from pillarbox.events.destination import Topic
from pillarbox_lab.alarms import Alarm, create_plain_engine, lab_alarm
from pillarbox_lab.clients import open_sender
from pillarbox_lab.clients.kafka import open_transactional_clients
from pillarbox_lab.sandboxes import DatabaseSandbox, broker_sandbox, database_sandbox
from pillarbox_lab.strategies import STRATEGY_BY_ID
from pillarbox_lab.strategies.strategy import Application
from tests.servers import PREFIX, read_settings

Programs = Iterator[tuple[str, Callable[[Alarm], object]]]
WARM_UP = 30


def add_parser(commands: Any) -> None:
    parser = commands.add_parser("alternatives", help="compare outbox, half message, Kafka transaction and XA")
    parser.add_argument("--database", choices=("mysql", "mariadb"), default="mysql")
    parser.add_argument("--requests", type=int, default=300)
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Time each strategy in milliseconds. No relay runs, because the caller does not wait for it (see ``drain``)."""
    if (rocketmq := read_settings().get(f"{PREFIX}ROCKETMQ")) is None:
        raise NoServerError("RocketMQ is not running. Start it with: python -m services up rocketmq")
    kafka = find_server("kafka").url
    with ExitStack() as stack:
        database = stack.enter_context(database_sandbox(find_server(options.database).url, "bench"))
        shop = _engine(stack, database.shop_url)
        programs = dict(_database_strategies(stack, shop, database))
        programs.update(_cdc_strategies(stack, find_server(options.database).url))
        programs.update(_broker_strategies(stack, shop, kafka, rocketmq))
        programs.update(_forwarding_strategies(stack, _engine(stack, database.consumers_url), kafka))
        times: dict[str, list[float]] = {name: [] for name in programs}
        for _ in range(WARM_UP + options.requests):
            for name, program in programs.items():
                alarm, began = _alarm(), time.perf_counter()
                program(alarm)
                times[name].append((time.perf_counter() - began) * 1000)
    cuts = {name: statistics.quantiles(durations[WARM_UP:], n=100) for name, durations in times.items()}
    return {
        "bench": "alternatives",
        **describe_servers(options.database, "kafka"),
        "requests": options.requests,
        "milliseconds": {
            name: {"p50": round(percentiles[49], 2), "p99": round(percentiles[98], 2)}
            for name, percentiles in cuts.items()
        },
        "machine": machine.facts(),
    }


def _database_strategies(stack: ExitStack, shop: Engine, database: DatabaseSandbox) -> Programs:
    other = _engine(stack, database.install_consumer_outbox().shop_url)
    other_outbox = Outbox(bind=other)

    def row_only(alarm: Alarm) -> None:
        with Session(shop) as session, session.begin():
            session.execute(insert(lab_alarm).values(alarm.row))

    def two_phases(alarm: Alarm) -> None:
        """Commit to two databases with XA. The second takes the role of a queue.

        There is no coordinator log, which would add another write.
        """
        with Session(other, binds={lab_alarm: shop}, twophase=True) as session, session.begin():
            session.execute(insert(lab_alarm).values(alarm.row))
            other_outbox.add(session, alarm.event, to="alarms")

    yield "the row alone", row_only
    yield "outbox", partial(STRATEGY_BY_ID["S5"].program, Application(shop, Topic("alarms"), outbox=Outbox(bind=shop)))
    yield "two-phase commit", two_phases


def _cdc_strategies(stack: ExitStack, server: str) -> Programs:
    url = stack.enter_context(database_sandbox(server, "bench")).shop_url
    use_log(relay_engine(url))
    shop = _engine(stack, url)
    yield (
        "outbox, read from the log",
        partial(STRATEGY_BY_ID["S5"].program, Application(shop, Topic("alarms"), outbox=Outbox(shop))),
    )


def _broker_strategies(stack: ExitStack, engine: Engine, kafka: str, rocketmq: str) -> Programs:
    def shop_on(url: str) -> Application:
        to = stack.enter_context(broker_sandbox(url, "bench")).destination
        return Application(engine, to, stack.enter_context(closing(open_sender(url, to, to.name))))

    yield "Kafka transaction", partial(STRATEGY_BY_ID["S4"].program, shop_on(kafka))
    shop = shop_on(rocketmq)
    yield "half message", partial(STRATEGY_BY_ID["S7"].program, shop)
    yield "a check-back's query", lambda alarm: STRATEGY_BY_ID["S7"].check_back(shop, alarm.event_id, 0.0)


def _forwarding_strategies(stack: ExitStack, engine: Engine, kafka: str) -> Programs:
    """Yield consumer transactions that produce one output event for each fetched event."""
    source, output = (stack.enter_context(broker_sandbox(kafka, "bench")).destination.name for _ in range(2))
    consumer, producer = stack.enter_context(open_transactional_clients(kafka, source, source, {}))
    deadline = time.monotonic() + 30
    while not consumer.assignment():
        consumer.poll(0.1)
        if time.monotonic() > deadline:
            raise NoServerError("Kafka assigned no partitions in 30 s")
    inbox, outbox = Inbox("bench"), Outbox(bind=engine)

    def by_kafka(count: int, alarm: Alarm) -> None:
        consumer.poll(0)  # Without polling, the consumer would be removed from its group.
        producer.begin_transaction()
        for _ in range(count):
            producer.produce(output, b'{"device":"sensor","celsius":90}', alarm.device, headers={"id": str(uuid4())})
        producer.send_offsets_to_transaction([TopicPartition(source, 0, 0)], consumer.consumer_group_metadata(), 10)
        producer.commit_transaction(10)

    def by_database(count: int, _: Alarm) -> None:
        alarms = [_alarm() for _ in range(count)]
        with Session(engine) as session, session.begin():
            inbox.once_each(session, [alarm.event_id for alarm in alarms])
            outbox.add_all(session, [alarm.event for alarm in alarms], to=output)

    for count in (1, 100):
        yield f"forward {count}, Kafka transaction", partial(by_kafka, count)
        yield f"forward {count}, inbox and outbox", partial(by_database, count)


def _alarm() -> Alarm:
    return Alarm(str(uuid4()), "sensor", 90)


def _engine(stack: ExitStack, url: str) -> Engine:
    engine = create_plain_engine(url)
    stack.callback(engine.dispose)
    return engine


def format_table(summary: dict[str, Any]) -> str:
    rows = (
        f"{name:32} {percentiles['p50']:>8.2f} {percentiles['p99']:>8.2f}"
        for name, percentiles in summary["milliseconds"].items()
    )
    return "\n".join([f"{'ms on ' + summary['database']:32} {'p50':>8} {'p99':>8}", *rows])
