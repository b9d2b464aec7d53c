"""Pruning keeps the events that a consumer has not had, and those that another pruner is to archive."""

import math
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

import pika
import pytest
import redis
from sqlalchemy import DateTime, Engine, text

from pillarbox import Destination, Event, Outbox, install, relay_for
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.core.inbox.sql import gaps
from pillarbox.core.relay.relay import RelayStats
from pillarbox.core.retention import background, consumer_delays
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.schema import inbox_metadata, outbox_metadata
from pillarbox.db.sql import incidents
from pillarbox.errors import BrokerMisconfiguredError, BrokerUnavailableError
from pillarbox.ops.doctor.sql.server import INBOX_TABLES_FOR_PRUNING, REQUIRED_PRIVILEGES
from pillarbox.support.config import load_in_application
from pillarbox.wiring.pruning import create_delays, create_pruner
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from pillarbox_lab.ports import free_port
from services.access import unique
from services.moto import Moto
from services.waiting import wait_until
from tests.support.brokers.any_broker import open_broker
from tests.support.brokers.retention import delete_stored_messages
from tests.support.brokers.sqs import Sns
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Finished, Inline
from tests.support.outbox.sql_outbox import SUBTRACT_SECONDS
from tests.support.servers.rabbitmq_management import with_api
from tests.support.servers.sqs_server import own_server

pytestmark = pytest.mark.matrix("each_case")


@dataclass
class Shop:
    """An outbox, and a consumer whose inbox is in the harness's database."""

    engine: Engine
    harness: ConsumerHarness
    inline: Inline
    name: str

    @property
    def url(self) -> str:
        return self.engine.url.render_as_string(hide_password=False)

    @property
    def broker(self) -> str:
        return self.harness.under_test.broker

    def publish(self, count: int, to: str | list[str] = "") -> None:
        events = [Event({"n": n}, type="thing.happened", aggregate=("thing", 1)) for n in range(count)]
        with self.engine.begin() as connection:
            Outbox().add_all(connection, events, to=to or self.harness.source)
        relay_for(self.url, self.broker, retention=None).run(until_empty=True)

    def consume(self, count: int) -> None:
        consumer = self.harness.recording_consumer(self.name)
        with consumer.start():
            wait_until(lambda: consumer.stats.acknowledged == count)

    def pass_days(self, days: int) -> None:
        """Move the times in the outbox's database into the past."""
        tables = [*outbox_metadata.sorted_tables]
        if self.harness.database is self.engine:
            tables += inbox_metadata.sorted_tables

        with self.engine.begin() as connection:
            for table in tables:
                for column in (column.name for column in table.c if isinstance(column.type, DateTime)):
                    earlier = SUBTRACT_SECONDS[self.engine.name].format(column=column, seconds=days * 86_400)
                    connection.execute(text(f"UPDATE {table} SET {column} = {earlier}".replace(":", "\\:")))

    def run(self, *arguments: str, **variables: str) -> Finished:
        settings = {"PILLARBOX_DATABASE": self.url, "PILLARBOX_BROKER": self.broker}
        return self.inline.run(*arguments, env=settings | variables)

    def prune(self, *options: str, **variables: str) -> int:
        finished = self.run("prune", "--json", *options, **variables)
        assert finished.code == 0, finished.err
        return finished.json["removed"]

    def prune_like_a_relay(self, **retention: str) -> int:
        config = load_in_application({"database": self.url, "broker": self.broker, "retention": retention})
        pruner, stats = create_pruner(config, "relay", None), RelayStats()
        assert pruner is not None
        pruner.prune_once(stats, threading.Event())
        return stats.pruned

    def count(self, table: str) -> int:
        with self.engine.connect() as connection:
            return connection.scalar(text(f"SELECT COUNT(*) FROM {table}"))

    def list_growth_findings(self) -> list[str]:
        findings = self.run("status", "--json").json["findings"]
        return [finding["title"] for finding in findings if finding["cause"] == "table-growth"]


@pytest.fixture
def broker(request: pytest.FixtureRequest) -> Iterator[Any]:
    name = getattr(request, "param", "redis")
    with open_broker(request, name) as broker:
        if name == "rabbitmq":  # Only the management API lists the queues of an exchange.
            broker.broker = with_api(broker.broker)
        yield broker


@pytest.fixture
def shop(database_url: str, broker: Any, inline: Inline) -> Iterator[Shop]:
    install(database_url)
    engine = consumer_engine(database_url)
    yield Shop(engine, ConsumerHarness(broker, engine), inline, unique("stock"))
    engine.dispose()


@pytest.fixture
def remote_shop(sqlite_url: str, broker: Any, inline: Inline) -> Iterator[Shop]:
    """The consumer has a database of its own."""
    engine, inbox = consumer_engine(sqlite_url), consumer_engine(f"{sqlite_url}.inbox")
    install(engine, ["outbox"])
    install(inbox, ["inbox"])
    yield Shop(engine, ConsumerHarness(broker, inbox), inline, unique("stock"))
    engine.dispose()
    inbox.dispose()


def stop_consumer_for_eight_days(shop: Shop) -> None:
    """The consumer has handled one event, and has not had the next 20. The newest event is never pruned."""
    shop.publish(1)
    shop.consume(1)
    shop.publish(21)
    shop.pass_days(8)


def test_pruning_waits_for_a_stopped_consumer_until_it_is_retired(shop: Shop) -> None:
    stop_consumer_for_eight_days(shop)
    delete_stored_messages(shop.broker, shop.harness.source)

    assert shop.run("prune", "--dry-run", "--json").json["events"] == 0
    assert (shop.prune(), shop.prune_like_a_relay()) == (0, 0)
    assert shop.list_growth_findings() == [f"Pruning waits for consumer {shop.name!r}"]

    assert shop.run("retire", shop.name, "--reason", "removed").code == 0
    assert shop.list_growth_findings() == []
    assert shop.prune_like_a_relay() == 21


@pytest.mark.parametrize("database_name", ["sqlite"], indirect=True)
def test_without_rabbitmqs_management_api_a_bound_exchange_waits_for_a_stopped_consumer(
    database_url: str, rabbitmq_url: str, inline: Inline
) -> None:
    orders, billing = unique("orders"), unique("billing")
    with closing(pika.BlockingConnection(pika.URLParameters(rabbitmq_url))) as connection:
        channel = connection.channel()
        for exchange in (orders, billing):
            channel.exchange_declare(exchange, "topic", durable=True)
        channel.exchange_bind(billing, orders, "#")

    install(database_url)
    engine = consumer_engine(database_url)
    broker = SimpleNamespace(broker=with_api(rabbitmq_url), new_source=lambda: billing)
    shop = Shop(engine, ConsumerHarness(broker, engine), inline, unique("stock"))
    shop.consume(0)
    shop.publish(21, to=orders)
    shop.pass_days(8)

    broker.broker = f"{rabbitmq_url}?management=http://127.0.0.1:{free_port()}"
    assert shop.prune() == 0

    broker.broker = with_api(rabbitmq_url)
    with closing(pika.BlockingConnection(pika.URLParameters(rabbitmq_url))) as connection:
        connection.channel().queue_delete(f"{shop.name}.{billing}")

    assert shop.run("retire", shop.name, "--reason", "removed").code == 0
    assert shop.prune() == 20
    engine.dispose()


def test_pruning_waits_for_a_paused_consumer(shop: Shop) -> None:
    shop.publish(21)
    shop.pass_days(8)
    consumer = shop.harness.recording_consumer(shop.name)
    consumer.pause()

    with consumer.start():
        assert shop.prune(PILLARBOX_BROKER="database") == 0  # Only the heartbeat shows the pause.


def test_a_consumer_that_has_not_connected_yet_does_not_seem_to_have_caught_up(shop: Shop) -> None:
    shop.publish(21)
    shop.pass_days(8)
    consumer = shop.harness.recording_consumer(shop.name, broker=f"redis://127.0.0.1:{free_port()}")

    with pytest.raises(BrokerUnavailableError):
        consumer.start()
    assert shop.prune(PILLARBOX_BROKER="database") == 0


@pytest.mark.matrix("once")
def test_a_stopped_consumer_delays_only_the_events_of_its_destinations(shop: Shop) -> None:
    other = shop.harness.under_test.new_source()
    shop.publish(1)
    shop.consume(1)
    shop.publish(2)
    shop.publish(4, to=other)
    shop.publish(8, to=[other, shop.harness.source])
    shop.publish(17, to=other)
    shop.pass_days(8)

    assert shop.run("prune", "--dry-run", "--json").json["events"] == 20
    assert shop.prune() == 20
    assert shop.list_growth_findings() == [f"Pruning waits for consumer {shop.name!r}"]


@pytest.mark.long
@pytest.mark.usefixtures("aws_credentials")
def test_a_topic_waits_for_a_consumer_with_an_sqs_url_although_the_broker_cannot_be_read(shop: Shop) -> None:
    with own_server(Moto) as server, closing(Sns(server.url)) as sns:
        topic, queue = sns.missing_destination().name, sns.missing_destination().name
        sns.subscribe(sns.create_topic(topic), queue, raw=True)
        sqs_url = server.url.replace("sns://", "sqs://")
        shop.harness.recording_consumer(shop.name, broker=sqs_url, sources=[queue]).start().stop()
        with shop.engine.begin() as connection:
            Outbox().add_all(connection, [Event({}, type="thing.happened", key="1")] * 3, to=topic)
        relay_for(shop.url, server.url, retention=None).run(until_empty=True)

    shop.pass_days(8)
    assert (shop.count("pillarbox_receipt"), shop.prune(PILLARBOX_BROKER="database")) == (3, 0)


def test_the_expired_messages_of_a_paused_consumer_in_another_database_are_no_progress(remote_shop: Shop) -> None:
    shop = remote_shop
    shop.publish(1)
    shop.consume(1)
    consumer = shop.harness.recording_consumer(shop.name)
    consumer.pause()

    with consumer.start():
        shop.publish(21)
        shop.prune()
        delete_stored_messages(shop.broker, shop.harness.source)
        for _ in range(3):
            shop.pass_days(4)
            assert shop.prune() == 0


@pytest.mark.matrix("once")
def test_a_relay_does_not_examine_a_stopped_consumers_events_in_each_run(shop: Shop, monkeypatch) -> None:
    monkeypatch.setattr(background, "MAX_RESCANNED_EVENTS", 10)
    stop_consumer_for_eight_days(shop)
    config = load_in_application({"database": shop.url, "broker": shop.broker})
    pruner, stats = create_pruner(config, "relay", None), RelayStats()
    pruner.prune_once(stats, threading.Event())

    shop.run("retire", shop.name, "--reason", "removed")
    shop.publish(3)
    shop.pass_days(8)
    pruner.prune_once(stats, threading.Event())
    assert stats.pruned == 3

    three_runs_later = SimpleNamespace(monotonic=lambda: time.monotonic() + 3 * 60)
    monkeypatch.setattr(background, "time", three_runs_later)
    pruner.prune_once(stats, threading.Event())
    assert stats.pruned == 24


@pytest.mark.long
@pytest.mark.parametrize("broker", ["redis", "kafka", "rabbitmq", "nats"], indirect=True)
def test_a_temporary_consumer_in_another_database_delays_nothing_once_it_has_stopped(remote_shop: Shop) -> None:
    shop = remote_shop
    shop.name = f"temporary:{shop.name}"
    stop_consumer_for_eight_days(shop)

    is_named = not shop.harness.source.startswith("queue:")  # An existing queue does not say who reads it.
    assert shop.prune() == (21 if is_named else 0)


@pytest.mark.parametrize(("name", "left"), [("cache", (4, 3)), ("temporary:cache", (1, 0))])
def test_the_database_broker_keeps_nothing_for_a_temporary_consumer(shop: Shop, name: str, left) -> None:
    def publish(count: int) -> None:
        with shop.engine.begin() as connection:
            events = [Event({"n": n}, type="thing.happened") for n in range(count)]
            Outbox().add_all(connection, events, to=shop.harness.source)
        relay_for(shop.url, "database", retention=None).run(until_empty=True)

    publish(1)
    consumer = shop.harness.recording_consumer(name, broker="database")
    with consumer.start():
        wait_until(lambda: consumer.stats.acknowledged == 1)
    publish(3)
    shop.pass_days(8)
    shop.prune(PILLARBOX_BROKER="database")

    assert (shop.count("pillarbox_event"), shop.count("pillarbox_broker_message")) == left

    shop.harness.recording_consumer("temporary:successor", broker="database").start().stop()
    assert shop.count("pillarbox_inbox_consumer") == (2 if name == "cache" else 1)


@pytest.mark.matrix("once")
@pytest.mark.parametrize("is_pillarbox", [True, False])
def test_only_a_pillarbox_consumer_is_remembered_after_its_group_has_vanished(remote_shop: Shop, is_pillarbox) -> None:
    shop = remote_shop
    shop.publish(1)
    with redis.Redis.from_url(shop.broker.partition("?")[0]) as client:
        if is_pillarbox:
            shop.consume(1)
        else:
            client.xgroup_create(shop.harness.source, shop.name)
        shop.publish(21)
        shop.pass_days(8)
        assert shop.prune() == 0
        client.xgroup_destroy(shop.harness.source, shop.name)

    shop.pass_days(8)
    assert shop.prune() == (0 if is_pillarbox else 21)


@pytest.mark.long
@pytest.mark.parametrize("broker", ["redis", "kafka", "nats"], indirect=True)
def test_a_broker_shows_that_a_stopped_consumer_has_read_and_is_pillarboxs(remote_shop: Shop) -> None:
    shop = remote_shop
    read_subscriptions = ResolvedBroker.of(shop.broker).load("subscriptions")
    seen = []
    for _ in range(2):
        shop.publish(1)
        shop.consume(1)
        seen += read_subscriptions([Destination(shop.harness.source)], [], timeout=60).subscriptions

    assert len({subscription.position for subscription in seen}) == 2
    assert [subscription.is_other_client for subscription in seen] == [False, False]


@pytest.mark.matrix("once")
def test_a_dead_letter_stays_for_the_stopped_consumer_of_its_other_destination(shop: Shop) -> None:
    shop.publish(1)
    shop.consume(1)
    shop.publish(1, to=[shop.harness.under_test.new_source(), shop.harness.source])
    shop.publish(1)
    with shop.engine.begin() as connection:  # The first destination of event 2 becomes a dead letter.
        connection.execute(text("DELETE FROM pillarbox_receipt WHERE id = 2 AND destination_no = 0"))
        columns = "partition_no, key_hash, id, destination_no, state, attempts, error, error_at"
        values = "0, 1, 2, 0, 'DEAD', 1, 'rejected', '2020-01-01 00:00:00'"
        connection.execute(text(f"INSERT INTO pillarbox_parked ({columns}) VALUES ({values})"))
    shop.pass_days(8)
    shop.prune("--keep-dead", "1d")
    assert shop.count("pillarbox_parked") == 1

    assert shop.run("retire", shop.name, "--reason", "removed").code == 0
    shop.prune("--keep-dead", "1d")
    assert shop.count("pillarbox_parked") == 0


def test_resolving_the_missed_events_ends_the_period_after_a_delay(remote_shop: Shop) -> None:
    shop = remote_shop
    shop.publish(1)
    shop.consume(1)
    shop.pass_days(4)
    shop.prune()
    shop.publish(21)
    shop.pass_days(8)
    shop.prune()
    shop.consume(21)
    assert shop.prune() == 0

    assert shop.run("ack", "consumer-missed-events", "--resolved", "--reason", "published again").code == 0
    shop.prune()
    assert shop.count("pillarbox_event") == 1


def test_a_relay_asks_the_broker_again_and_finds_a_new_consumer(remote_shop: Shop, monkeypatch) -> None:
    shop = remote_shop
    shop.publish(1)
    delays = create_delays(load_in_application({"database": shop.url, "broker": shop.broker}))
    delays.measure(Transactions(shop.engine))
    shop.consume(1)
    shop.publish(1)

    two_hours_later = SimpleNamespace(monotonic=lambda: time.monotonic() + 7_200)
    monkeypatch.setattr(consumer_delays, "time", two_hours_later)
    assert delays.measure(Transactions(shop.engine)).for_destination(shop.harness.source) == math.inf


def test_the_database_broker_keeps_the_messages_of_a_running_temporary_consumer(remote_shop: Shop) -> None:
    shop = remote_shop
    consumer = shop.harness.recording_consumer("temporary:cache", broker=f"database+{shop.url}")
    with consumer.start():
        consumer.pause()
        with shop.engine.begin() as connection:
            Outbox().add(connection, Event({"n": 0}, type="thing.happened"), to=shop.harness.source)
        relay_for(shop.url, "database", retention=None).run(until_empty=True)

        shop.prune("--keep", "0", PILLARBOX_BROKER="database")
        assert shop.count("pillarbox_broker_message") == 1


@pytest.mark.matrix("once")
@pytest.mark.parametrize("broker", ["redis", "kafka", "rabbitmq", "nats"], indirect=True)
def test_an_erasure_waits_for_a_consumer_in_another_database(remote_shop: Shop) -> None:
    shop = remote_shop
    shop.publish(1)
    shop.consume(1)
    shop.publish(1)
    erase = ("erase", "thing", "1", "--dry-run")

    wait_until(lambda: "may be unread" in shop.run(*erase).err)
    assert shop.run(*erase, "--cancel-unsent").code == 0

    shop.consume(1)
    wait_until(lambda: shop.run(*erase).code == 0)


def test_pruning_does_not_wait_for_a_consumer_that_has_had_the_events(shop: Shop) -> None:
    shop.publish(21)
    shop.pass_days(8)
    shop.consume(21)

    assert (shop.prune(), shop.list_growth_findings()) == (20, [])


@pytest.mark.parametrize("cause", ["consumer-missed-events", "broker-changed"])
def test_pruning_waits_until_a_loss_in_the_broker_is_resolved(shop: Shop, cause: str) -> None:
    shop.publish(21)
    if cause == "broker-changed":
        record = partial(incidents.write, kind=cause, by="relay")
    else:
        record = partial(gaps.record, consumer=shop.name, source=shop.harness.source, description="deleted")
    Transactions(shop.engine).write(record)
    shop.pass_days(100)

    assert shop.prune() == 0
    assert [title.startswith("Pruning waits") for title in shop.list_growth_findings()] == [True]

    assert shop.run("ack", cause, "--resolved", "--reason", "published again").code == 0
    assert shop.prune() == 20


@pytest.mark.long
@pytest.mark.parametrize("broker", ["redis", "kafka", "rabbitmq", "nats"], indirect=True)
def test_pruning_waits_for_a_consumer_in_another_database_until_it_is_retired(remote_shop: Shop) -> None:
    shop = remote_shop
    stop_consumer_for_eight_days(shop)

    assert shop.prune() == 0
    (title,) = shop.list_growth_findings()
    name = title.split("'")[1]  # On RabbitMQ, that is the consumer's queue.
    assert name in (shop.name, shop.harness.source.removeprefix("queue:"))

    assert shop.run("retire", name, "--reason", "removed").code == 0
    assert shop.prune() == 21


def test_events_stay_for_another_period_after_the_lag_of_a_stopped_consumer_has_vanished(remote_shop: Shop) -> None:
    shop = remote_shop
    shop.publish(1)
    shop.consume(1)
    shop.pass_days(4)
    shop.publish(21)
    shop.consume(21)
    assert shop.prune_like_a_relay() == 0  # No event has expired yet, but the relay notes that there is no lag.

    shop.publish(5)
    shop.pass_days(8)
    assert shop.prune_like_a_relay() == 0

    delete_stored_messages(shop.broker, shop.harness.source)
    shop.publish(1)
    shop.consume(1)
    shop.pass_days(1)
    assert shop.prune_like_a_relay() == 0

    shop.pass_days(7)
    assert shop.prune_like_a_relay() == 27


@contextmanager
def log_in_as_relay(shop: Shop, *, may_read_inbox: bool) -> Iterator[str]:
    """Yield the URL of a user who has the privileges that the security guide gives to a relay."""
    user = unique("relay").replace("-", "_")
    is_mysql = shop.engine.name == "mysql"
    with shop.engine.begin() as connection:
        connection.exec_driver_sql(f"CREATE USER {user} {'IDENTIFIED BY' if is_mysql else 'PASSWORD'} 'secret'")
        for table, privileges in REQUIRED_PRIVILEGES["relay"].items():
            if may_read_inbox or table not in INBOX_TABLES_FOR_PRUNING:
                connection.exec_driver_sql(f"GRANT {', '.join(privileges)} ON {table} TO {user}")

    try:
        yield shop.engine.url.set(username=user, password="secret").render_as_string(hide_password=False)
    finally:
        with shop.engine.begin() as connection:
            if not is_mysql:
                connection.exec_driver_sql(f"DROP OWNED BY {user}")
            connection.exec_driver_sql(f"DROP USER {user}")


@pytest.mark.matrix("once")
@pytest.mark.parametrize("may_read_inbox", [True, False])
def test_the_privileges_of_a_relay_are_enough_to_wait_and_to_prune(shop: Shop, may_read_inbox: bool) -> None:
    if shop.engine.name == "sqlite":
        pytest.skip("SQLite has no users")
    stop_consumer_for_eight_days(shop)
    if may_read_inbox:
        delete_stored_messages(shop.broker, shop.harness.source)

    with log_in_as_relay(shop, may_read_inbox=may_read_inbox) as url:
        assert shop.prune(PILLARBOX_DATABASE=url) == 0
        shop.run("retire", shop.name, "--reason", "removed")
        assert shop.prune(PILLARBOX_DATABASE=url) == 21


@pytest.mark.matrix("once")
@pytest.mark.parametrize("is_configured", [True, False], ids=["unreachable", "not-configured"])
def test_a_pruner_that_can_see_no_consumer_waits_until_it_can(remote_shop: Shop, is_configured: bool) -> None:
    shop = remote_shop
    blind = {"PILLARBOX_BROKER": f"redis://127.0.0.1:{free_port()}" if is_configured else ""}
    stop_consumer_for_eight_days(shop)

    assert shop.prune(**blind) == 0
    assert shop.list_growth_findings() == ["Pruning waits, because it cannot see any consumer"]

    shop.consume(21)
    assert (shop.prune(), shop.list_growth_findings()) == (21, [])


def test_without_the_broker_pruning_continues_once_all_consumers_are_retired(remote_shop: Shop) -> None:
    shop = remote_shop
    unreachable = {"PILLARBOX_BROKER": f"redis://127.0.0.1:{free_port()}"}
    stop_consumer_for_eight_days(shop)
    assert shop.prune() == 0

    for name in (shop.name, "unknown consumers"):
        assert shop.prune(**unreachable) == 0
        assert shop.run("retire", name, "--reason", "removed", **unreachable).code == 0
    assert shop.prune(**unreachable) == 21


def test_a_pruner_without_an_archive_leaves_the_events_to_the_one_that_has_it(shop: Shop) -> None:
    shop.publish(21)
    assert shop.prune("--archive", "table", "--keep", "30d") == 0
    shop.pass_days(10)

    assert (shop.prune_like_a_relay(), shop.list_growth_findings()) == (0, [])
    for options in ([], ["--dry-run"]):
        shop.run("prune", *options).assert_stderr("PB-001", "--archive table")
    assert shop.prune("--archive", "table") == 20

    shop.publish(3)
    assert shop.prune("--archive", "none") == 1
    shop.pass_days(10)
    assert shop.prune_like_a_relay() == 2


def test_a_relay_announces_its_archive_before_any_event_has_expired(shop: Shop) -> None:
    shop.publish(21)
    assert shop.prune_like_a_relay(archive="table") == 0
    shop.pass_days(8)

    assert (shop.prune_like_a_relay(), shop.prune_like_a_relay(archive="table")) == (0, 20)


def test_after_a_switch_a_consumer_does_not_start_before_its_old_messages_are_handled(shop: Shop) -> None:
    def publish_to_database(*numbers: int) -> None:
        with shop.engine.begin() as connection:
            events = [Event({"n": n}, type="thing.happened", aggregate=("thing", 1)) for n in numbers]
            Outbox().add_all(connection, events, to=shop.harness.source)
        relay_for(shop.url, "database", retention=None).run(until_empty=True)

    def consume_from_database(count: int) -> None:
        with shop.harness.recording_consumer(shop.name, broker="database").start() as running:
            wait_until(lambda: running.stats.acknowledged == count)

    publish_to_database(10)
    consume_from_database(1)
    publish_to_database(11, 12, 13)
    assert shop.run("switch-broker", "--reason", "move").code == 0
    shop.publish(1)

    with pytest.raises(BrokerMisconfiguredError, match="would skip 3 messages"):
        shop.consume(1)
    shop.harness.recording_consumer(unique("other"), sources=[shop.harness.under_test.new_source()]).start().stop()

    consume_from_database(3)
    shop.consume(1)
    assert shop.harness.notes() == ["10", "11", "12", "13", "0"]
