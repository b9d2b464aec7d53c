"""`pillarbox prune --part inbox` keeps a record while any broker may deliver its event again."""

import re
import shlex
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

import pytest
from sqlalchemy import Engine, NullPool, create_engine, insert, select, update

from pillarbox import Consumer, Event, Outbox, Received, install, relay_for
from pillarbox.brokers.rabbitmq.names import queue_of
from pillarbox.brokers.rabbitmq.subscriptions import read_subscriptions
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.schema import inbox_consumer, inbox_event
from pillarbox_lab.conformance.consumer_harness import make_message
from services.waiting import wait_until
from tests.support.brokers.any_broker import open_broker
from tests.support.cli.processes import Finished, Inline
from tests.support.docs.broker_tools import open_channel
from tests.support.paths import ROOT
from tests.support.servers.rabbitmq_management import hiding_statistics


def days_ago(days: float) -> datetime:
    return datetime.now(UTC) - timedelta(days=days)


@pytest.fixture
def engine(postgres_url: str) -> Engine:
    """Return an inbox whose records are named after their age."""
    engine = create_engine(postgres_url, poolclass=NullPool)
    install(engine, ["inbox"])
    rows = [{"consumer": "stock", "event_id": f"{days}d", "applied_at": days_ago(days)} for days in (40, 100)]
    with engine.begin() as connection:
        connection.execute(insert(inbox_event), rows)
    return engine


def add_stopped_consumer(engine: Engine, broker_url: str, source: str) -> None:
    report = heartbeats.Report(broker_url.partition(":")[0], [source], stopped=True)
    with engine.begin() as connection:
        heartbeats.write(connection, "stock", "host-1", report)
        connection.execute(update(inbox_consumer).values(seen_at=days_ago(40)))


def read_records(engine: Engine) -> set[str]:
    with engine.connect() as connection:
        return set(connection.scalars(select(inbox_event.c.event_id)))


def prune(inline: Inline, engine: Engine, *options: str) -> Finished:
    env = {"PILLARBOX_DATABASE": engine.url.render_as_string(hide_password=False)}
    return inline.run("prune", "--part", "inbox", *options, env=env)


def configure_outboxes(inline: Inline, url: str, **broker_by_name: str) -> None:
    sections = []
    for name, broker in broker_by_name.items():
        install(url, ["outbox"], table_prefix=f"{name}_")
        sections.append(f'[outboxes.{name}]\ndatabase = "{url}"\ntable_prefix = "{name}_"\nbroker = "{broker}"\n')
    (inline.folder / "pillarbox.toml").write_text("".join(sections))


@pytest.fixture
def redis_with_entry(request: pytest.FixtureRequest, engine: Engine, redis_url: str) -> Iterator[str]:
    """Provide the URL of a Redis in which the consumer has not read an entry. The parameter is its age in days."""
    with open_broker(request, "redis") as redis:
        stream = redis.new_source()
        redis.streams.client.xadd(stream, {"body": ""}, id=f"{days_ago(request.param).timestamp() * 1_000:.0f}-0")
        add_stopped_consumer(engine, redis_url, stream)
        yield redis_url


@pytest.mark.parametrize("redis_with_entry", [40], indirect=True)
def test_an_old_redis_entry_needs_a_longer_period(inline: Inline, engine: Engine, redis_with_entry: str) -> None:
    refused = prune(inline, engine, "--broker", redis_with_entry)
    assert (refused.code, read_records(engine)) == (3, {"40d", "100d"})
    assert prune(inline, engine).assert_stderr("--broker").code == 3

    (advised,) = re.findall(r"--keep\s+(\d+d)", refused.err)
    assert prune(inline, engine, "--broker", redis_with_entry, "--keep", advised).code == 0
    assert read_records(engine) == {"40d"}


@pytest.mark.parametrize("redis_with_entry", [20], indirect=True)
def test_a_record_stays_while_the_broker_may_have_a_requeued_copy(
    inline: Inline, engine: Engine, redis_with_entry: str
) -> None:
    result = prune(inline, engine, "--broker", redis_with_entry)

    assert (result.code, read_records(engine)) == (0, {"40d"})
    result.assert_stderr("kept for 41 days")


def test_the_queue_of_a_stopped_consumer_must_be_empty(
    request: pytest.FixtureRequest, inline: Inline, engine: Engine, rabbitmq_url: str
) -> None:
    with open_broker(request, "rabbitmq") as rabbitmq:
        queue = rabbitmq.new_source()
        rabbitmq.send_raw(queue, b"{}")
        add_stopped_consumer(engine, rabbitmq.broker, queue)
        assert prune(inline, engine, "--broker", rabbitmq.broker).code == 4
        assert prune(inline, engine, "--broker", rabbitmq.broker, "--consumer", "tasks").code == 0
        assert read_records(engine) == {"40d", "100d"}

        add_stopped_consumer(engine, rabbitmq.broker, rabbitmq.new_source())
        assert prune(inline, engine, "--broker", rabbitmq.broker).code == 0
        assert not read_records(engine)


@pytest.mark.services
def test_a_queue_that_the_broker_does_not_have_does_not_count_as_empty(
    request: pytest.FixtureRequest, inline: Inline, engine: Engine
) -> None:
    """The queue may be on another server, with duplicates of any age."""
    with open_broker(request, "sqs") as sqs:
        add_stopped_consumer(engine, sqs.broker, "elsewhere")
        refused = prune(inline, engine, "--broker", sqs.broker)

    assert (refused.code, read_records(engine)) == (4, {"40d", "100d"})
    refused.assert_stderr("'elsewhere'")


def test_a_stopped_consumers_broker_must_be_checked_although_another_consumer_runs(
    inline: Inline, engine: Engine
) -> None:
    """Only a newer heartbeat of the same consumer shows that it has moved to another broker."""
    add_stopped_consumer(engine, "kafka", "orders")
    with engine.begin() as connection:
        heartbeats.write(connection, "mailer", "host-2", heartbeats.Report("database", ["mails"]))
    install(engine, ["outbox"])

    refused = prune(inline, engine, "--broker", "database")

    assert (refused.code, read_records(engine)) == (3, {"40d", "100d"}), refused
    refused.assert_stderr("kafka")


def test_a_long_keep_of_the_outboxes_extends_the_period(inline: Inline, engine: Engine, postgres_url: str) -> None:
    configure_outboxes(inline, postgres_url, mail="database", shop="database")
    with (inline.folder / "pillarbox.toml").open("a") as file:
        file.write('[retention]\nkeep = "35d"\n')

    result = inline.run("prune", "--part", "inbox", "--keep", "36d")

    assert (result.code, read_records(engine)) == (0, {"40d"})
    result.assert_stderr("kept for 42 days")


@pytest.mark.matrix("once")
@pytest.mark.parametrize("has_heartbeat", [True, False])
def test_the_broker_of_each_outbox_that_shares_the_inbox_is_checked(
    inline: Inline, engine: Engine, postgres_url: str, has_heartbeat: bool
) -> None:
    configure_outboxes(inline, postgres_url, mail="database", shop="database", web="database")
    with engine.begin() as connection:
        Outbox(table_prefix="shop_").add(connection, Event({}, type="order.placed"), to="orders")
    relay_for(postgres_url, "database", table_prefix="shop_").run(until_empty=True)
    with engine.begin() as connection:
        connection.exec_driver_sql("UPDATE pillarbox_shop_broker_message SET published_at = now() - interval '40 days'")
    if has_heartbeat:
        add_stopped_consumer(engine, "database", "orders")

    for selection in ([], ["--outbox", "mail"]):
        result = inline.run("prune", "--part", "inbox", *selection)
        assert (result.code, read_records(engine)) == (3, {"40d", "100d"})
        result.assert_stderr("'orders'")


@pytest.mark.parametrize("redis_with_entry", [1], indirect=True)
def test_outboxes_with_different_kinds_of_broker_need_no_force(
    inline: Inline, engine: Engine, postgres_url: str, redis_with_entry: str
) -> None:
    configure_outboxes(inline, postgres_url, mail="database", shop=redis_with_entry)
    with engine.begin() as connection:
        heartbeats.write(connection, "mailer", "host-2", heartbeats.Report("database", ["mails"]))

    assert inline.run("prune", "--part", "inbox").code == 0
    assert not read_records(engine)


@pytest.mark.parametrize("redis_with_entry", [40], indirect=True)
@pytest.mark.parametrize(("shop_database", "code"), [("same", 3), ("unavailable", 3), ("tenant", 0)])
def test_another_outboxs_broker_is_skipped_only_if_its_inbox_certainly_differs(
    inline: Inline, engine: Engine, postgres_url: str, redis_with_entry: str, shop_database: str, code: int
) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA shop")
    install(engine, ["inbox"], schema="shop")
    urls = {
        "same": engine.url.update_query_dict({"application_name": "shop"}),
        "unavailable": engine.url.set(port=1),
        "tenant": engine.url.update_query_dict({"options": "-csearch_path=shop"}),
    }
    shop_url = urls[shop_database].render_as_string(hide_password=False)
    empty_redis = urlsplit(redis_with_entry)._replace(path="/9").geturl()
    (inline.folder / "pillarbox.toml").write_text(
        f'[outboxes.mail]\ndatabase = "{postgres_url}"\nbroker = "{empty_redis}"\n'
        f'[outboxes.shop]\ndatabase = "{shop_url}"\ntable_prefix = "shop_"\nbroker = "{redis_with_entry}"\n'
    )

    result = inline.run("prune", "--part", "inbox", "--outbox", "mail")

    assert (result.code, read_records(engine)) == (code, {"40d", "100d"} if code else set()), result


@pytest.mark.long
def test_a_paused_consumers_queue_does_not_count_as_empty_without_the_management_api(
    request: pytest.FixtureRequest, inline: Inline, engine: Engine, postgres_url: str, rabbitmq_url: str
) -> None:
    url = rabbitmq_url.partition("?")[0] + "?management=http://127.0.0.1:1"

    def is_fetched() -> bool:
        (subscription,) = read_subscriptions(url, (), [("stock", queue)], timeout=10).subscriptions
        return bool(subscription.members) and not subscription.waiting

    def is_connected() -> bool:
        with engine.connect() as connection:
            return any(not beat.report.problem for beat in heartbeats.read(connection))

    with open_broker(request, "rabbitmq") as rabbitmq:
        queue = rabbitmq.new_source()
        consumer = Consumer("stock", database=engine, broker=url, sources=[queue])
        consumer.on("order.placed")(lambda event: None)
        with consumer.start():
            wait_until(is_connected)
            while_idle = prune(inline, engine, "--broker", url, "--keep", "50d")
            assert (while_idle.code, read_records(engine)) == (0, {"40d"}), while_idle

            assert inline.run("pause", "stock", "--reason", "test", "--database", postgres_url).code == 0
            rabbitmq.send_raw(queue, b"{}")
            wait_until(is_fetched)
            while_paused = prune(inline, engine, "--broker", url)
            with engine.connect() as connection:  # After `resume`, it does not at once count as keeping up.
                assert [beat.report.ready_seconds for beat in heartbeats.read(connection)] == [0]

    assert (while_paused.code, read_records(engine)) == (4, {"40d"})


@pytest.mark.matrix("once")
@pytest.mark.parametrize(
    ("state", "is_pruned"),
    [
        ({"lag": 0.4, "ready_seconds": 60}, True),
        ({"lag": 25, "ready_seconds": 60}, False),
        ({"lag": 0.4, "ready_seconds": 1}, False),
        ({"lag": 0.4, "ready_seconds": 60, "paused": True}, False),
    ],
    ids=["keeps-up", "stuck", "just-resumed", "paused"],
)
def test_a_busy_consumer_without_the_management_api_must_keep_up(
    request: pytest.FixtureRequest, inline: Inline, engine: Engine, rabbitmq_url: str, state: Any, is_pruned: bool
) -> None:
    url = rabbitmq_url.partition("?")[0] + "?management=http://127.0.0.1:1"
    with open_broker(request, "rabbitmq") as rabbitmq:
        queue = rabbitmq.new_source()
        with open_channel(url) as channel:
            channel.basic_consume(queue_of("stock", queue), lambda *_: None)
            with engine.begin() as connection:
                heartbeats.write(connection, "stock", "host-1", heartbeats.Report("amqp", [queue], buffered=2, **state))

            result = prune(inline, engine, "--broker", url)

    assert (result.code, read_records(engine)) == ((0, set()) if is_pruned else (4, {"40d", "100d"})), result


@pytest.mark.matrix("once")
@pytest.mark.parametrize(("lag", "is_pruned"), [(0.4, True), (25, False)], ids=["keeps-up", "stuck"])
def test_a_queue_without_statistics_does_not_count_as_empty(
    inline: Inline, engine: Engine, each_rabbitmq_url: str, lag: float, is_pruned: bool
) -> None:
    with open_channel(each_rabbitmq_url) as channel, hiding_statistics(each_rabbitmq_url) as url:
        channel.queue_declare("orders", durable=True)
        channel.basic_publish("", "orders", b"{}")
        next(channel.consume("orders"))
        report = heartbeats.Report("amqp", ["queue:orders"], buffered=1, lag=lag, ready_seconds=60)
        with engine.begin() as connection:
            heartbeats.write(connection, "stock", "host-1", report)

        result = prune(inline, engine, "--broker", url)
        seen = read_subscriptions(url, (), [("stock", "queue:orders")], timeout=30)

    assert (result.code, read_records(engine)) == ((0, set()) if is_pruned else (4, {"40d", "100d"})), result
    assert "no statistics of the queue 'orders'" in seen.problem
    assert seen.subscriptions[0].oldest_age is None


def test_one_stuck_process_prevents_pruning_although_another_keeps_up(
    request: pytest.FixtureRequest, inline: Inline, engine: Engine, rabbitmq_url: str
) -> None:
    url = rabbitmq_url.partition("?")[0] + "?management=http://127.0.0.1:1"
    with open_broker(request, "rabbitmq") as rabbitmq:
        queue = rabbitmq.new_source()
        with open_channel(url) as channel:
            channel.basic_consume(queue_of("stock", queue), lambda *_: None)
            with engine.begin() as connection:
                for instance, lag in {"keeps-up": 0.4, "stuck": 25}.items():
                    report = heartbeats.Report("amqp", [queue], buffered=2, lag=lag, ready_seconds=60)
                    heartbeats.write(connection, "stock", instance, report)

            result = prune(inline, engine, "--broker", url)

    assert (result.code, read_records(engine)) == (4, {"40d", "100d"}), result


@pytest.mark.long
def test_a_consumer_that_always_has_a_message_prunes_without_the_management_api(
    request: pytest.FixtureRequest, engine: Engine, rabbitmq_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PILLARBOX_RETENTION__INTERVAL", "0.3")
    url = rabbitmq_url.partition("?")[0] + "?management=http://127.0.0.1:1"
    stopping = threading.Event()

    with open_broker(request, "rabbitmq") as rabbitmq:
        busy, quiet = rabbitmq.new_source(), rabbitmq.new_source()
        consumer = Consumer("stock", database=engine, broker=url, sources=[busy, quiet])

        @consumer.on("thing.happened")
        def handle(event: Received) -> None:
            stopping.wait(3)  # It takes longer than the pause between two messages.

        def send_steadily() -> None:
            while not stopping.wait(0.4):
                rabbitmq.send([make_message(busy, key=str(uuid4()), occurred_at=datetime.now(UTC))])

        def is_reported_busy() -> bool:
            with engine.connect() as connection:
                return any(beat.report.buffered for beat in heartbeats.read(connection))

        with consumer.start(), ThreadPoolExecutor(1) as threads, ExitStack() as cleanup:
            cleanup.callback(stopping.set)
            sender = threads.submit(send_steadily)

            # The consumer is idle when it starts, so add the old record only after that.
            wait_until(is_reported_busy, 30, interval=0.4)
            with engine.begin() as connection:
                row = {"consumer": "stock", "event_id": "101d", "applied_at": days_ago(101)}
                connection.execute(insert(inbox_event), row)

            wait_until(lambda: "101d" not in read_records(engine), 60, interval=0.4)

        sender.result()


def read_suggested_commands(inline: Inline, *options: str, env: dict[str, str]) -> list[list[str]]:
    output = inline.run("status", *options, env=env).out
    return [shlex.split(line) for line in re.findall(r"^ +pillarbox (prune .*)", output, re.M)]


@pytest.mark.long
@pytest.mark.parametrize("redis_with_entry", [1], indirect=True)
@pytest.mark.parametrize("option", ["--broker", "--inbox", "--table-prefix", None])
def test_the_command_that_status_suggests_works_as_printed(
    inline: Inline, engine: Engine, postgres_url: str, sqlite_url: str, redis_with_entry: str, option: str | None
) -> None:
    env = {"PILLARBOX_DATABASE": postgres_url, "PILLARBOX_BROKER": redis_with_entry}
    options = []
    if option == "--broker":
        options = [option, env.pop("PILLARBOX_BROKER")]
    elif option == "--inbox":
        options = [option, postgres_url]
        env["PILLARBOX_DATABASE"] = sqlite_url
    elif option == "--table-prefix":
        options = [option, "shop_"]
    install(env["PILLARBOX_DATABASE"], table_prefix="shop_" if option == "--table-prefix" else "")

    (command,) = read_suggested_commands(inline, *options, env=env)
    result = inline.run(*command, env=env)

    assert (result.code, read_records(engine)) == (0, set()), result
    assert read_suggested_commands(inline, *options, env=env) == []


@pytest.mark.parametrize("redis_with_entry", [1], indirect=True)
def test_status_asks_for_a_broker_that_it_does_not_know(
    inline: Inline, postgres_url: str, redis_with_entry: str
) -> None:
    (command,) = read_suggested_commands(inline, env={"PILLARBOX_DATABASE": postgres_url})
    assert command[-2:] == ["--broker", "URL"]


def test_the_guides_command_works_beside_a_busy_queue_and_hides_no_other_consumer(
    request: pytest.FixtureRequest, inline: Inline, engine: Engine, postgres_url: str, rabbitmq_url: str
) -> None:
    guide = (ROOT / "docs/operations/retention.md").read_text()
    (command,) = re.findall(r"^\$ pillarbox (prune --part inbox.*)", guide, re.M)
    with engine.begin() as connection:
        connection.execute(insert(inbox_event).values(consumer="webhooks", event_id="hook", applied_at=days_ago(100)))

    with open_broker(request, "rabbitmq") as rabbitmq:
        queue = rabbitmq.new_source()
        rabbitmq.send_raw(queue, b"{}")
        add_stopped_consumer(engine, rabbitmq.broker, queue)
        env = {"PILLARBOX_DATABASE": postgres_url, "PILLARBOX_BROKER": rabbitmq.broker}

        result = inline.run(*shlex.split(command), env=env)

        assert (result.code, read_records(engine)) == (0, {"40d", "100d"}), result
        assert "stock has a record that is 100 days old" in inline.run("status", env=env).out


@pytest.mark.parametrize("redis_with_entry", [1], indirect=True)
def test_a_broker_without_heartbeats_is_checked_unless_the_named_consumer_reads_another_one(
    inline: Inline, engine: Engine, postgres_url: str, redis_with_entry: str
) -> None:
    """Code that uses `Inbox` directly may read that broker."""
    configure_outboxes(inline, postgres_url, mail=redis_with_entry, shop="database")
    with engine.begin() as connection:
        Outbox(table_prefix="shop_").add(connection, Event({}, type="order.placed"), to="orders")
    relay_for(postgres_url, "database", table_prefix="shop_").run(until_empty=True)
    with engine.begin() as connection:
        connection.exec_driver_sql("UPDATE pillarbox_shop_broker_message SET published_at = now() - interval '40 days'")

    assert inline.run("prune", "--part", "inbox").code == 3
    assert inline.run("prune", "--part", "inbox", "--consumer", "webhooks").code == 3
    assert inline.run("prune", "--part", "inbox", "--consumer", "stock").code == 0
