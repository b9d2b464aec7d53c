"""Relays and consumers refuse a copy of their database, and accept the same database at a new address or server."""

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import dramatiq
import pytest
from celery import Celery
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from dramatiq.brokers.redis import RedisBroker
from sqlalchemy import MetaData, NullPool, create_engine, make_url

from pillarbox import Consumer, Received, install, relay_for
from pillarbox.core.consumer.threads import heartbeat
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.sql.home import record_home
from pillarbox.errors import BrokerMismatchError, PillarboxError
from pillarbox.frameworks.celery import delay
from pillarbox.frameworks.dramatiq import configure, send
from pillarbox.ops.repair.switch_broker import switch_brokers
from pillarbox.support.config import Config
from pillarbox_lab.proxy import FaultProxy
from services.access import fresh_database, unique
from services.own_postgres import own_postgres
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop
from tests.support.databases.migrations import on_databases
from tests.support.frameworks.celery_tasks import create_app
from tests.support.frameworks.django_example import Project
from tests.support.servers.failover import postgres_failover, run_sql
from tests.support.servers.nats_server import Streams, own_nats
from tests.support.servers.redis_server import own_redis, own_sentinel

Copy = Callable[[str], str]


@pytest.fixture
def copy() -> Iterator[Copy]:
    """Return a function that dumps a database into a new one on the same server, and returns that one's URL."""

    def copy_database(url: str) -> str:
        new_url = stack.enter_context(fresh_database(url))
        source, target = create_engine(url, poolclass=NullPool), create_engine(new_url, poolclass=NullPool)
        tables = MetaData()
        tables.reflect(source, only=lambda name, _: name.startswith("pillarbox_"))
        install(target, ["outbox", "inbox"] if "pillarbox_event" in tables.tables else ["inbox"])

        with source.connect() as old, target.begin() as new:
            for table in tables.tables.values():
                new.execute(table.delete())
                if rows := [dict(row) for row in old.execute(table.select()).mappings()]:
                    new.execute(table.insert(), rows)
                if target.name == "postgresql" and (serial := table.autoincrement_column) is not None:
                    sequence = f"pg_get_serial_sequence('{table.name}', '{serial.name}')"
                    new.exec_driver_sql(f"SELECT setval({sequence}, MAX({serial.name})) FROM {table.name}")
        return new_url

    with ExitStack() as stack:
        yield copy_database


def create_mailer(database: str, broker: str, emails: list[str], source: str = "orders") -> Consumer:
    consumer = Consumer("mailer", database=database, broker=broker, sources=[source], start_at="earliest")

    @consumer.on("order.created")
    def send(event: Received) -> None:
        emails.append(event.id)

    return consumer


def publish(shop: Shop) -> None:
    relay_for(shop.database, shop.broker, table_prefix=shop.table_prefix).run(until_empty=True)


def deliver(shop: Shop, emails: list[str], count: int) -> None:
    """Run a relay and the mailer until there are this many emails."""
    publish(shop)
    with create_mailer(shop.database, shop.broker, emails).start(60):
        wait_until(lambda: len(emails) >= count)


def prepare_production(url: str, emails: list[str]) -> Shop:
    """Return a shop with five orders that have an email, five that wait in the broker, and ten that are unsent."""
    shop = Shop.create(url, "database")
    shop.add_events(5)
    deliver(shop, emails, 5)
    shop.add_events(5)
    publish(shop)
    shop.add_events(10)
    return shop


def list_copy_findings(inline: Inline, url: str) -> list[dict]:
    findings = inline.run("status", "--database", url, "--json").json["findings"]
    return [finding for finding in findings if finding["cause"] == "copied-database"]


def discard_unfinished(inline: Inline, url: str) -> None:
    command = ("discard-unfinished", "--database", url, "--reason", "staging")
    name = inline.run(*command, "--dry-run", "--json").json["database"]
    result = inline.run(*command, "--confirm", name)
    assert result.code == 0, result.err


def assert_is_refused(shop: Shop) -> None:
    with pytest.raises(PillarboxError, match=r"(?s)PB-154.*discard-unfinished.*accept-database"):
        publish(shop)
    with pytest.raises(PillarboxError, match="PB-154"), create_mailer(shop.database, shop.broker, []).start(60):
        pass


@pytest.mark.matrix("each_case_and_database")
@on_databases("postgres", "mysql", "mariadb")
def test_staging_sends_no_email_for_productions_orders(database_url: str, copy: Copy, inline: Inline) -> None:
    emails: list[str] = []
    production = prepare_production(database_url, emails)
    staging = Shop(copy(database_url), "database")

    assert_is_refused(staging)
    staging.add_events(1)  # The application still works.
    (finding,) = list_copy_findings(inline, staging.database)
    assert [command.split()[1] for command in finding["commands"]] == ["discard-unfinished", "accept-database"]
    assert not list_copy_findings(inline, production.database)

    on_staging: list[str] = []
    relay, mailer = relay_for(staging.database, "database"), create_mailer(staging.database, "database", on_staging)
    with relay.running(), mailer.start(0):
        wait_until(lambda: relay.health().cause == mailer.health().cause == "copied-database")
        discard_unfinished(inline, staging.database)
        own_orders = staging.add_events(2)
        wait_until(lambda: len(on_staging) >= 2)

    deliver(production, emails, 20)
    assert len(emails) == len(set(emails)) == 20
    assert sorted(on_staging) == sorted(own_orders)
    assert not list_copy_findings(inline, staging.database)


@on_databases("postgres", "mysql")
def test_a_moved_database_continues_after_one_command(database_url: str, copy: Copy, inline: Inline) -> None:
    emails: list[str] = []
    prepare_production(database_url, emails)
    moved = Shop(copy(database_url), "database")

    assert inline.run("accept-database", "--reason", "failover", env=moved.env).code == 0

    deliver(moved, emails, 20)
    assert len(emails) == len(set(emails)) == 20
    assert moved.rows("SELECT reason FROM pillarbox_audit WHERE action = 'accept-database'") == [("failover",)]
    assert_is_refused(Shop(copy(moved.database), "database"))


@pytest.mark.matrix("once")
@pytest.mark.parametrize("broker_name", ["kafka", "redis", "rabbitmq"], indirect=True)
def test_staging_never_publishes_to_productions_broker(
    postgres_url: str, broker_url: str, copy: Copy, inline: Inline
) -> None:
    production = Shop.create(postgres_url, broker_url)
    relay = relay_for(postgres_url, broker_url)
    with relay.running():
        wait_until(lambda: production.rows("SELECT 1 FROM pillarbox_state WHERE broker_type IS NOT NULL"))
    staging = Shop(copy(postgres_url), broker_url)

    discard_unfinished(inline, staging.database)
    staging.add_events(1, to=unique("products"))
    inline.run("switch-broker", "--reason", "staging", env=staging.env).assert_stderr("the original uses the same")
    with pytest.raises(BrokerMismatchError, match="the original uses the same broker"):
        publish(staging)
    assert not staging.rows("SELECT 1 FROM pillarbox_receipt UNION ALL SELECT 1 FROM pillarbox_attempt")

    publish(Shop(staging.database, "database"))
    assert len(staging.rows("SELECT 1 FROM pillarbox_receipt")) == 1


def test_a_staging_consumer_recognizes_productions_broker_at_another_address(
    postgres_url: str, kafka_url: str, copy: Copy, inline: Inline
) -> None:
    production = Shop.create(postgres_url, kafka_url)
    with relay_for(postgres_url, kafka_url).running(), create_mailer(postgres_url, "database", []).start(60):
        wait_until(lambda: production.rows("SELECT 1 FROM pillarbox_state WHERE broker_cluster_id <> ''"))
    staging = copy(postgres_url)
    discard_unfinished(inline, staging)

    broker = kafka_url.replace("127.0.0.1", "localhost")
    mailer = Consumer(
        "mailer", database=staging, broker=broker, sources=["orders"], broker_options={"instance_id": "a"}
    )
    mailer.on("order.created")(lambda event: None)
    with pytest.raises(BrokerMismatchError, match="the original uses the same broker"), mailer.start(60):
        pass


@pytest.fixture
def topic(request: pytest.FixtureRequest, broker_name: str, broker_url: str) -> Iterator[str]:
    """A source that a consumer can read on the broker."""
    if broker_name == "nats":
        with closing(Streams(broker_url)) as streams:
            subject = unique("orders")
            streams.make(subject)
            yield subject
    else:
        yield request.getfixturevalue("make_topic")(1) if broker_name == "kafka" else unique("orders")


def respell(broker_url: str) -> str:
    """Return a URL of the same broker with other addresses."""
    return re.sub(r"127\.0\.0\.1(:\d+)", r"localhost\1,localhost:1", broker_url)


@pytest.mark.matrix("each_case")
@pytest.mark.parametrize("broker_name", ["kafka", "rabbitmq", "nats"], indirect=True)
def test_a_copied_inbox_recognizes_productions_broker_under_another_url(
    postgres_url: str, broker_url: str, topic: str, copy: Copy, inline: Inline
) -> None:
    if broker_url.startswith("amqp"):
        broker_url += "?allow_delivery_limit=*&allow_discard=*"  # so that it needs no management API
    install(postgres_url, ["inbox"])
    with create_mailer(postgres_url, broker_url, [], topic).start(60):
        pass
    staging = copy(postgres_url)
    discard_unfinished(inline, staging)

    mailer = create_mailer(staging, respell(broker_url), [], topic)
    with pytest.raises(BrokerMismatchError, match="the original uses the same broker"), mailer.start(60):
        pass


def to_other_address(url: str) -> str:
    return url.replace("127.0.0.1", "localhost")


@pytest.fixture
def unnamed_brokers(request: pytest.FixtureRequest, kind: str) -> Iterator[list[str]]:
    """The URLs of two brokers without a cluster name, which have the source "orders"."""
    with ExitStack() as stack:
        if kind == "nats":
            urls = [stack.enter_context(own_nats('server_name: ""')).url for _ in range(2)]
            for url in urls:
                stack.enter_context(closing(Streams(url))).make("orders")
        elif kind == "redis":
            urls = [stack.enter_context(own_redis()).url for _ in range(2)]
        elif kind == "redis-databases":
            server = stack.enter_context(own_redis()).url
            urls = [f"{server}/1", f"{server}/2"]
        elif kind == "table-prefixes":
            database = stack.enter_context(fresh_database(request.getfixturevalue("postgres_url")))
            shops = [Shop.create(database, "database", prefix) for prefix in ("production_", "staging_")]
            urls = [f"database+{database}?table_prefix={shop.table_prefix}" for shop in shops]
        else:
            databases = [stack.enter_context(fresh_database(request.getfixturevalue(f"{kind}_url"))) for _ in range(2)]
            urls = [f"database+{Shop.create(url, 'database').database}" for url in databases]
        yield urls


@pytest.mark.matrix("each_case")
@pytest.mark.parametrize("kind", ["redis", "redis-databases", "nats", "postgres", "mysql", "table-prefixes"])
@pytest.mark.parametrize("role", ["relay", "consumer"])
def test_staging_recognizes_an_unnamed_broker_at_another_address(
    postgres_url: str, unnamed_brokers: list[str], role: str, copy: Copy, inline: Inline
) -> None:
    def use(database: str, broker: str) -> None:
        if role == "relay":
            Shop(database, broker).add_events(1)
            publish(Shop(database, broker))
        else:
            with create_mailer(database, broker, []).start(60):
                pass

    productions, own = unnamed_brokers
    install(postgres_url)
    use(postgres_url, productions)
    assert inline.run("accept-database", "--database", postgres_url, "--reason", "failover").code == 0
    staging = copy(postgres_url)
    discard_unfinished(inline, staging)

    with pytest.raises(BrokerMismatchError, match="the same broker: the instance"):
        use(staging, to_other_address(productions))
    assert run_sql(staging, "SELECT COUNT(*) FROM pillarbox_ready") == [role == "relay"]

    use(staging, own)
    assert run_sql(staging, "SELECT COUNT(*) FROM pillarbox_ready") == [0]


def test_stagings_first_consumer_refuses_the_broker_of_productions_relay(
    postgres_url: str, redis_url: str, copy: Copy, inline: Inline
) -> None:
    production, topic = Shop.create(postgres_url, redis_url), unique("orders")
    production.add_events(1, to=topic)
    publish(production)
    staging = copy(postgres_url)
    discard_unfinished(inline, staging)

    with pytest.raises(BrokerMismatchError), create_mailer(staging, redis_url, [], topic).start(60):
        pass


def test_staging_does_not_take_productions_outbox_as_its_broker(postgres_url: str, copy: Copy, inline: Inline) -> None:
    prepare_production(postgres_url, [])
    staging = copy(postgres_url)
    discard_unfinished(inline, staging)

    mailer = create_mailer(staging, f"database+{postgres_url}", [])
    with pytest.raises(BrokerMismatchError, match="the original uses the same broker"), mailer.start(60):
        pass


def send_task(database: str, app: Celery | dramatiq.Broker) -> None:
    with create_engine(database, poolclass=NullPool).begin() as connection:
        if isinstance(app, Celery):
            delay(connection, app.signature("bill"))
        else:
            send(connection, app.get_actor("bill"))
    relay_for(database, tasks=[app]).run(until_empty=True)


def create_task_app(library: str, url: str) -> Celery | dramatiq.Broker:
    if library == "celery":
        return create_app(url)

    broker = RabbitmqBroker(url=url, confirm_delivery=True) if url.startswith("amqp") else RedisBroker(url=url)
    configure(broker)
    dramatiq.actor(lambda: None, actor_name="bill", broker=broker)
    return broker


@pytest.mark.matrix("each_case")
@pytest.mark.parametrize("kind", ["redis", "rabbitmq"])
@pytest.mark.parametrize("library", ["celery", "dramatiq"])
def test_staging_recognizes_productions_task_broker_at_another_address(
    request: pytest.FixtureRequest, postgres_url: str, kind: str, library: str, copy: Copy, inline: Inline
) -> None:
    if kind == "redis":
        productions, own = request.getfixturevalue("unnamed_brokers")
    else:
        productions, own = map(request.getfixturevalue, ("rabbitmq_url", "rabbitmq4_url"))
    install(postgres_url)
    send_task(postgres_url, create_task_app(library, productions))
    staging = copy(postgres_url)
    discard_unfinished(inline, staging)

    alias = create_task_app(library, to_other_address(productions))
    with pytest.raises(BrokerMismatchError, match="the same broker: the instance"):
        send_task(staging, alias)
    assert run_sql(staging, "SELECT COUNT(*) FROM pillarbox_ready") == [1]

    send_task(staging, create_task_app(library, own))
    assert run_sql(staging, "SELECT COUNT(*) FROM pillarbox_ready") == [0]
    with pytest.raises(BrokerMismatchError, match="the same broker: the instance"):
        switch_brokers(Config(database=staging, tasks=[alias]), by="ann", reason="staging")


@pytest.mark.usefixtures("redis_url")
def test_staging_recognizes_the_redis_that_production_finds_through_sentinel(
    postgres_url: str, copy: Copy, inline: Inline
) -> None:
    install(postgres_url)
    with own_redis() as redis, own_sentinel(redis) as sentinel:
        url = sentinel.url.replace("redis:", "sentinel:")
        send_task(postgres_url, create_app(url, broker_transport_options={"master_name": "shop"}))
        staging = copy(postgres_url)
        discard_unfinished(inline, staging)

        with pytest.raises(BrokerMismatchError, match="the same broker: the instance"):
            send_task(staging, create_app(redis.url))
        assert redis.client.llen("celery") == 1


def test_a_staging_relay_recognizes_a_node_of_productions_unnamed_rabbitmq_cluster(
    postgres_url: str, rabbitmq_url: str, copy: Copy, inline: Inline
) -> None:
    production = Shop.create(postgres_url, respell(rabbitmq_url))
    result = inline.run("switch-broker", "--reason", "first", "--json", env=production.env)
    assert result.json["broker"]["cluster_id"] == ""
    with relay_for(postgres_url, production.broker).running():
        wait_until(lambda: production.rows("SELECT 1 FROM pillarbox_state WHERE strpos(home, '@') > 0"))
    staging = Shop(copy(postgres_url), rabbitmq_url)
    discard_unfinished(inline, staging.database)

    staging.add_events(1, to=unique("products"))
    with pytest.raises(BrokerMismatchError, match="the original uses the same broker"):
        publish(staging)


def test_a_running_consumer_keeps_its_broker_in_the_record(
    postgres_url: str, redis_url: str, copy: Copy, inline: Inline, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A broker's failover can change its name without a new start."""
    monkeypatch.setattr(heartbeat, "_HOME_SECONDS", 0.0)
    install(postgres_url, ["inbox"])
    topic = unique("orders")
    with create_mailer(postgres_url, redis_url, [], topic).start(60):
        run_sql(postgres_url, "UPDATE pillarbox_inbox_pruning SET home = '{}'")
        wait_until(lambda: "redis" in run_sql(postgres_url, "SELECT MAX(home) FROM pillarbox_inbox_pruning")[0])
    staging = copy(postgres_url)
    discard_unfinished(inline, staging)

    with pytest.raises(BrokerMismatchError), create_mailer(staging, redis_url, [], topic).start(60):
        pass


def test_a_copied_inbox_takes_no_events_from_productions_broker(
    postgres_url: str, redis_url: str, sqlite_url: str, copy: Copy, inline: Inline
) -> None:
    install(postgres_url, ["inbox"])
    topic = unique("orders")
    with create_mailer(postgres_url, redis_url, [], topic).start(60):
        pass
    staging = copy(postgres_url)

    def start(broker: str) -> None:
        with create_mailer(staging, broker, [], topic).start(60):
            pass

    with pytest.raises(PillarboxError, match="PB-154"):
        start(redis_url)
    assert list_copy_findings(inline, staging)

    discard_unfinished(inline, staging)
    with pytest.raises(BrokerMismatchError, match="the original uses the same broker"):
        start(redis_url)
    start(f"database+{Shop.create(sqlite_url, 'database').database}")

    assert inline.run("accept-database", "--database", staging, "--reason", "own topics").code == 0
    start(redis_url)


@on_databases("postgres", "mysql")
def test_a_new_pooler_needs_no_step(database_url: str) -> None:
    emails: list[str] = []
    prepare_production(database_url, emails)
    with closing(FaultProxy("127.0.0.1", make_url(database_url).port or 0)) as pooler:
        deliver(Shop(pooler.through(database_url), "database"), emails, 20)


def test_a_copy_of_an_unused_template_needs_no_step(postgres_url: str, copy: Copy) -> None:
    Shop.create(postgres_url, "database").add_events(1)
    deliver(Shop(copy(postgres_url), "database"), [], 1)


def test_the_clones_of_djangos_test_database_need_no_step(postgres_url: str, copy: Copy, tmp_path: Path) -> None:
    project = Project(tmp_path, postgres_url)
    prepare_production(postgres_url, [])
    project.migrate()
    assert_is_refused(Shop(copy(postgres_url), "database"))

    (tmp_path / "test_empty.py").write_text(
        "from django.test import TestCase\nclass Empty(TestCase):\n    def test_it(self): pass\n"
    )
    assert "Ran 1 test" in project.manage("test", "--pythonpath", str(tmp_path), "test_empty", "--keepdb")
    deliver(Shop(copy(postgres_url), "database"), [], 15)


def test_a_running_relay_refuses_a_dump_that_replaces_its_tables(postgres_url: str, copy: Copy) -> None:
    production = prepare_production(postgres_url, [])
    ((record,),) = production.rows("SELECT home FROM pillarbox_state")
    staging = Shop(copy(postgres_url), "database")
    staging.execute("UPDATE pillarbox_state SET home = NULL")

    relay = relay_for(staging.database, "database")
    with relay.running():
        wait_until(lambda: not staging.rows("SELECT 1 FROM pillarbox_ready"))
        run_sql(
            staging.database, f"UPDATE pillarbox_state SET home = '{record}'; UPDATE pillarbox_partition SET owner = ''"
        )
        staging.add_events(1)
        wait_until(lambda: relay.stats.database_errors)
    assert staging.rows("SELECT COUNT(*) FROM pillarbox_ready") == [(1,)]


@pytest.mark.services
def test_a_failover_needs_a_step_only_at_a_new_address(inline: Inline, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat, "_HOME_SECONDS", 0.0)
    emails: list[str] = []
    with own_postgres() as primary, postgres_failover(primary) as failover:
        shop = prepare_production(failover.url, emails)
        replica = Shop(failover.replica, "database")
        with relay_for(shop.database, "database").running(), create_mailer(shop.database, "database", emails).start(60):
            wait_until(lambda: len(emails) == 20 and not shop.rows("SELECT 1 FROM pillarbox_ready"))
            written = run_sql(primary.url, "SELECT pg_current_wal_lsn()")[0]
            standby = make_url(failover.replica).set(database="postgres").render_as_string(hide_password=False)
            wait_until(lambda: run_sql(standby, f"SELECT pg_last_wal_replay_lsn() >= '{written}'")[0], interval=0.1)
            assert not list_copy_findings(inline, replica.database)

            failover.stop_replication()
            assert_is_refused(replica)

            failover.switch()  # The running processes record the new identity, so that the address may change next.
            shop.add_events(1)
            wait_until(lambda: len(emails) == 21 and not list_copy_findings(inline, replica.database), interval=0.3)

        replica.add_events(1)
        deliver(replica, emails, 22)


@pytest.mark.services
def test_a_server_that_hides_its_identity_is_recognized_by_its_own_address(postgres_url: str) -> None:
    user = unique("app").replace("-", "_")
    shop = Shop.create(postgres_url, "database")
    shop.execute("REVOKE EXECUTE ON FUNCTION pg_control_checkpoint() FROM PUBLIC")
    shop.execute(f"CREATE USER {user}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {user}")
    try:
        shop.add_events(1)
        as_user = make_url(postgres_url).set(username=user).render_as_string(hide_password=False)
        deliver(Shop(as_user, "database"), [], 1)
        with closing(FaultProxy("127.0.0.1", make_url(postgres_url).port or 0)) as pooler:
            publish(Shop(pooler.through(as_user), "database"))
    finally:
        shop.execute(f"DROP OWNED BY {user}; DROP USER {user}")


def test_a_damaged_record_is_refused_until_the_database_is_accepted(postgres_url: str, inline: Inline) -> None:
    shop = Shop.create(postgres_url, "database", table_prefix="shop_")
    publish(shop)
    run_sql(postgres_url, "UPDATE pillarbox_shop_state SET home = '{'")
    with pytest.raises(PillarboxError, match="PB-154"):
        publish(shop)

    assert inline.run("accept-database", "--table-prefix", "shop_", "--reason", "repair", env=shop.env).code == 0
    publish(shop)


def test_a_consumer_prevents_discarding_unless_it_waits_on_a_copy(
    postgres_url: str, copy: Copy, inline: Inline
) -> None:
    def is_in_use(url: str, *, has_connected: bool) -> bool:
        with create_engine(url, poolclass=NullPool).begin() as connection:
            heartbeats.write(connection, "mailer", "host", heartbeats.Report(has_connected=has_connected))
        command = ("discard-unfinished", "--database", url, "--reason", "staging")
        name = inline.run(*command, "--dry-run", "--json").json["database"]
        return "is using this database" in " ".join(inline.run(*command, "--confirm", name).err.split())

    Shop.create(postgres_url, "database")
    with create_engine(postgres_url, poolclass=NullPool).begin() as connection:
        record_home(connection, "inbox")
    staging = copy(postgres_url)

    assert is_in_use(postgres_url, has_connected=False)
    assert is_in_use(staging, has_connected=True)
    assert not is_in_use(staging, has_connected=False)
