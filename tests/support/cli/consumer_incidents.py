"""Incidents between the commit and the handler, reproduced with default settings on Kafka and on RabbitMQ.

Each function causes one incident, and returns as soon as the problem can be observed.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import pika
from confluent_kafka import OFFSET_END, TopicPartition
from confluent_kafka.admin import NewTopic
from sqlalchemy import NullPool, create_engine, make_url

from pillarbox import ConsumerSettings, Event, Outbox
from pillarbox.core.consumer.parking.poison_detection import CRASHES_BEFORE_DEAD_LETTER, required_uptime
from services.access import fresh_database, unique
from tests.support.cli.incidents import Deployment, Incident, until
from tests.support.cli.processes import Started
from tests.support.cli.shop import Shop
from tests.support.servers.rabbitmq_broker import queue_name
from tests.support.servers.rabbitmq_management import with_api

APPLICATION = """
import os, signal, time
from sqlalchemy import Connection, text
from pillarbox import Consumer, ConsumerSettings, Received

env = os.environ
settings = ConsumerSettings(competing=True)  # On RabbitMQ, a second environment then receives events immediately.
consumer = Consumer(
    env["NAME"], database=env["INBOX"], broker=env["PILLARBOX_BROKER"], sources=[env["SOURCE"]], settings=settings
)

@consumer.on("order.created")
def reserve(event: Received[dict], connection: Connection):
    fault = "" if os.path.exists("fixed") else event.payload["text"]
    if fault == "poison":
        raise LookupError("no such article")
    if fault == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    if fault == "hang" and not env.get("RESTARTED"):
        time.sleep(600)
    connection.execute(text("INSERT INTO handled VALUES (:name, :id)"), {"name": env["NAME"], "id": event.id})

if os.path.exists("fixed"):
    consumer.on("order.paid")(reserve)
"""


class ConsumerDeployment(Deployment):
    """A shop on PostgreSQL with one relay and one consumer, whose handler writes a row to `handled` for each event."""

    def begin(self, broker: str, *, separate_inbox: bool = False) -> None:
        """Start the processes, and wait until 20 events are handled. All names are unique, because Kafka is shared."""
        self.kafka = broker == "kafka"
        self.admin = self.fixture("kafka_admin") if self.kafka else None
        self.name, self.destination = unique("stock"), f"{unique('shop')}.orders"
        self.source = self.destination if self.kafka else "queue:stock"
        url = self.fixture("kafka_url") if self.kafka else with_api(self.fixture("rabbitmq_url"))
        self.shop = Shop.create(self.fixture("postgres_url"), url)
        self.inbox = self.create_inbox(None if separate_inbox else self.shop.database)
        self.options = ("--inbox", self.inbox) if separate_inbox else ()
        self.stack.callback(self._clean_up_kafka)
        self.create_source(self.source)
        (self.cli.folder / "shop.py").write_text(APPLICATION)
        self.consumer = self.start_consumer()
        self.start_working_relay()
        until(self.is_all_handled, "the consumer")

    def create_inbox(self, url: str | None = None) -> str:
        url = url or self.stack.enter_context(fresh_database(self.shop.database))
        Shop.create(url, "").execute("CREATE TABLE handled (consumer TEXT, event_id TEXT)")
        return url

    def create_source(self, name: str) -> None:
        if self.kafka:
            self.admin.create_topics([NewTopic(name, 4, 3)], operation_timeout=20)[name].result(30)
            return
        with self.channel() as channel:
            channel.exchange_declare(self.destination, "fanout", durable=True)
            channel.queue_declare(queue_name(name), durable=True)
            channel.queue_bind(queue_name(name), self.destination)

    @contextmanager
    def channel(self) -> Iterator[Any]:
        with closing(pika.BlockingConnection(pika.URLParameters(self.fixture("rabbitmq_url")))) as connection:
            yield connection.channel()

    def start_consumer(self, **env: str) -> Started:
        defaults = {"NAME": self.name, "INBOX": self.inbox, "SOURCE": self.source}
        return self.start("consume", "shop:consumer", **defaults | env)

    def restart_consumer(self) -> None:
        self.consumer.process.kill()
        self.consumer = self.start_consumer(RESTARTED="1")

    def fix_handler(self) -> None:
        (self.cli.folder / "fixed").touch()

    def supervise(self) -> None:
        if self.supervised and self.consumer.process.poll() is not None:
            self.consumer = self.start_consumer()

    def is_all_handled(self) -> bool:
        """Return whether the consumer has handled every event of the outbox. Fail if it has handled one twice."""
        rows = replace(self.shop, database=self.inbox).rows(
            f"SELECT event_id FROM handled WHERE consumer = '{self.name}'"
        )
        assert len(rows) == len(set(rows))
        return {*self.shop.rows("SELECT event_id FROM pillarbox_event")} <= {*rows}

    def _clean_up_kafka(self) -> None:
        if self.kafka:
            topics = [name for name in self.admin.list_topics(timeout=30).topics if self.destination[:-7] in name]
            for deleted in self.admin.delete_topics(topics).values():
                deleted.result(30)


def stop(started: Started) -> None:
    started.process.terminate()
    started.ended(60)


def killed_consumer(deployment: ConsumerDeployment) -> Incident:
    deployment.consumer.process.kill()
    deployment.add(300)
    return Incident("consumer-down", "Start the consumer", deployment.restart_consumer)


def stuck_handler(deployment: ConsumerDeployment) -> Incident:
    deployment.add(1, "hang")
    deployment.add(200)
    return Incident("handler-stuck", "restart that process", deployment.restart_consumer)


def misspelled_source(deployment: ConsumerDeployment) -> Incident:
    """Deploy a second consumer, with a letter missing from the name of its topic or queue."""
    name, source = unique("billing"), deployment.source if deployment.kafka else "queue:billing"
    if not deployment.kafka:
        deployment.create_source(source)
    billing = deployment.start_consumer(NAME=name, SOURCE=source[:-1])
    deployment.add(30)
    until(lambda: deployment.count(f"pillarbox_inbox_consumer WHERE consumer = '{name}'"), "the second consumer")

    def fix() -> None:
        stop(billing)
        if deployment.kafka:  # Both consumers have the same handler for this topic, which looks like a move.
            intend_repeat = ("move-handlers", deployment.name, name, "--without-records", "--reason", "test")
            assert deployment.cli.run(*intend_repeat, env=deployment.shop.env).code == 0
        deployment.start_consumer(NAME=name, SOURCE=source)
        until(lambda: deployment.count(f"handled WHERE consumer = '{name}'") >= 30, "the second consumer")

    return Incident("consumer-down", "PB-042", fix)


def migration_behind_an_open_transaction(deployment: ConsumerDeployment) -> Incident:
    engine = create_engine(deployment.shop.database, poolclass=NullPool)
    forgotten = engine.connect()
    deployment.stack.callback(forgotten.invalidate)
    Outbox().add(forgotten, Event({"text": "fine"}, type="order.created"), to=deployment.destination)
    deployment.add(30)
    until(deployment.is_all_handled, "the events of other transactions")

    def migrate() -> None:
        with engine.begin() as connection:
            connection.exec_driver_sql("ALTER TABLE pillarbox_event ADD COLUMN note TEXT")

    threading.Thread(target=migrate, daemon=True).start()
    return Incident("lock", "idle in transaction")


def misspelled_destination(deployment: ConsumerDeployment) -> Incident:
    intended = deployment.destination
    deployment.destination = intended.replace("orders", "ordres")
    deployment.add(30)
    deployment.destination = intended
    return Incident("destination-missing", f"Did you mean '{intended}'?")


def relay_with_the_wrong_broker(deployment: ConsumerDeployment) -> Incident:
    stray = deployment.start_relay(PILLARBOX_BROKER="database+sqlite:///log.db")
    stray.wait_for("refuses to publish", 60)
    deployment.add(100)
    return Incident("wrong-broker", "log.db", partial(stop, stray))


def inbox_pruned_too_soon(deployment: ConsumerDeployment) -> None:
    """The command refuses, so a second delivery is harmless and there is nothing to report."""
    run = partial(deployment.cli.run, env=deployment.shop.env)
    run("prune", "--part", "inbox", "--keep", "1s").assert_stderr("may be delivered again", "--force")
    stop(deployment.consumer)
    deployment.shop.execute("DELETE FROM pillarbox_receipt")
    assert run("requeue", "--json").json["requeued"] == 20
    deployment.restart_consumer()
    until(
        lambda: deployment.count("pillarbox_inbox_consumer WHERE report::json->>'duplicates' = '20'"), "the duplicates"
    )


def nobody_prunes(deployment: ConsumerDeployment) -> Incident:
    for table, column in (
        ("pillarbox_receipt", "sent_at"),
        ("pillarbox_event", "recorded_at"),
        ("pillarbox_inbox_event", "applied_at"),
    ):
        deployment.shop.execute(f"UPDATE {table} SET {column} = {column} - interval '400 days'")
    deployment.add(5)

    def fix() -> None:
        until(lambda: deployment.count("pillarbox_event") == 5, "the relay to prune the outbox")
        if deployment.kafka:  # after 400 days, the broker would have deleted them
            delete_messages(deployment)

    return Incident("table-growth", "Inbox records are not being pruned", fix)


def staging_shares_the_consumer(deployment: ConsumerDeployment) -> Incident:
    inbox = deployment.create_inbox()
    staging = deployment.start_consumer(INBOX=inbox, PILLARBOX_CONSUMER__ALLOW_UNKNOWN_MEMBERS="true")
    until(lambda: deployment.add(10) or deployment.count("handled", inbox), "staging to receive an event")

    def fix() -> None:
        stop(staging)
        recent = "pillarbox_receipt WHERE sent_at > clock_timestamp() - interval '5 seconds'"
        until(lambda: not deployment.count(recent), "the end of `reconcile --grace 5`")

    return Incident("consumer-shared", "another environment", fix)


def failing_handler(deployment: ConsumerDeployment) -> Incident:
    deployment.add(6, "poison")

    def fix() -> None:
        until(lambda: deployment.count("pillarbox_inbox_parked WHERE state = 'RETRY'") == 6, "all failures")
        deployment.fix_handler()

    return Incident("consumer-failing", "no such article", fix)


def event_that_kills_the_consumer(deployment: ConsumerDeployment) -> Incident:
    """See https://github.com/taskiq-python/taskiq-aio-pika/issues/35. The second crash makes it a loop."""
    deployment.supervised = True
    deployment.add(1, "crash")
    deployment.add(30)
    for _ in range(2):
        deployment.consumer.ended(60)
        deployment.supervise()

    def fix() -> None:
        # After each crash, the claim must expire, and the next process must have run for long enough.
        lease = ConsumerSettings().lease
        waiting = sum(max(lease, required_uptime(count + 1, lease)) for count in range(CRASHES_BEFORE_DEAD_LETTER))
        dead = "pillarbox_inbox_parked WHERE state = 'DEAD'"
        until(lambda: deployment.supervise() or deployment.count(dead), "the dead letter", waiting + 120)
        deployment.fix_handler()

    return Incident("consumer-down", "keeps crashing", fix, then="consumer-dead-letters")


def delete_messages(deployment: ConsumerDeployment) -> None:
    if deployment.kafka:
        partitions = [TopicPartition(deployment.source, number, OFFSET_END) for number in range(4)]
        for deleted in deployment.admin.delete_records(partitions).values():
            deleted.result(30)
    else:
        with deployment.channel() as channel:
            channel.queue_purge(queue_name(deployment.source))


def messages_expire_while_the_consumer_is_stopped(deployment: ConsumerDeployment) -> Incident:
    """See https://github.com/tulios/kafkajs/issues/1119. The consumer returns, and has no lag."""
    stop(deployment.consumer)
    deployment.send(30)
    delete_messages(deployment)
    deployment.restart_consumer()
    deployment.add(5)
    return Incident("consumer-missed-events", "30 events")


def source_deleted_under_the_consumer(deployment: ConsumerDeployment) -> Incident:
    """See https://github.com/alanxz/rabbitmq-c/issues/870. The consumer must continue without a restart."""
    if deployment.kafka:
        deployment.admin.delete_topics([deployment.source], operation_timeout=20)[deployment.source].result(30)
    else:
        with deployment.channel() as channel:
            channel.queue_delete(queue_name(deployment.source))
    deployment.add(30)
    advice = "Create the topic" if deployment.kafka else "Bind a queue"
    return Incident("destination-missing", advice, partial(deployment.create_source, deployment.source))


def event_type_without_a_handler(deployment: ConsumerDeployment) -> Incident:
    """See https://github.com/safe-global/safe-transaction-service/issues/1263."""
    deployment.add(10, type_="order.paid")

    def fix() -> None:
        stop(deployment.consumer)
        deployment.fix_handler()
        deployment.restart_consumer()

    return Incident("consumer-failing", "no handler for 'order.paid'", fix)


def read_only_inbox(deployment: ConsumerDeployment) -> Incident:
    """See https://github.com/galaxyproject/galaxy/issues/12162. The heartbeat cannot be written either."""
    name, execute = make_url(deployment.inbox).database, deployment.shop.execute
    execute(f"ALTER DATABASE {name} SET default_transaction_read_only = on")
    execute(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'")
    deployment.add(30)
    return Incident("consumer-down", "read-only", partial(execute, f"ALTER DATABASE {name} RESET ALL"))


INCIDENTS = (
    *(event_that_kills_the_consumer, nobody_prunes, killed_consumer, stuck_handler, misspelled_source),
    *(migration_behind_an_open_transaction, misspelled_destination, relay_with_the_wrong_broker, inbox_pruned_too_soon),
    *(staging_shares_the_consumer, failing_handler, messages_expire_while_the_consumer_is_stopped),
    *(source_deleted_under_the_consumer, event_type_without_a_handler, read_only_inbox),
)
LOSING_EVENTS = (messages_expire_while_the_consumer_is_stopped, staging_shares_the_consumer)
GAPS_ON_KAFKA = (messages_expire_while_the_consumer_is_stopped, source_deleted_under_the_consumer)
