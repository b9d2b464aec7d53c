"""A database is the recorded one if it has the recorded identity, or one of the recorded addresses."""

import json
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest
from sqlalchemy import URL, NullPool, create_engine, make_url

from pillarbox import install
from pillarbox.brokers import BrokerAdapter, BrokerIdentity
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.core.consumer.startup.copies import list_broker_names, refuse_copy
from pillarbox.core.relay.sql.broker_registry import BrokerGuard, list_names, read_task_brokers
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.migrations.scripts import Part
from pillarbox.db.sql import home
from pillarbox.db.sql.outbox_state import write_state
from pillarbox.errors import BrokerMismatchError, SchemaMismatchError
from pillarbox.ops.repair.sql import unfinished
from pillarbox.ops.repair.sql.copies import accept_original, accept_test_copy
from pillarbox.support.config import Config
from pillarbox.wiring.databases import open_tables
from tests.support.databases.migrations import on_databases
from tests.support.databases.revisions import CURRENT
from tests.support.deadlines import FOREVER

pytestmark = pytest.mark.matrix("each_case_and_database")

TABLES = {"outbox": "pillarbox_state", "inbox": "pillarbox_inbox_pruning"}
ELSEWHERE = {"identity": "another server", "addresses": ["another address"]}


def run(url: str | URL, function, *arguments, **options):
    with create_engine(url, poolclass=NullPool).begin() as connection:
        return function(connection, *arguments, **options)


def edit_record(url: str, part: Part, **changes: object) -> None:
    """Make the record look as if it came from another database."""
    with create_engine(url, poolclass=NullPool).begin() as connection:
        stored = connection.exec_driver_sql(f"SELECT home FROM {TABLES[part]}").scalar_one()
        connection.exec_driver_sql(f"UPDATE {TABLES[part]} SET home = %s", (json.dumps(json.loads(stored) | changes),))


@pytest.fixture
def url(database_url: str) -> str:
    install(database_url)
    for part in TABLES:
        run(database_url, home.record_home, part)
    return database_url


@on_databases("postgres", "mysql", "mariadb")
def test_the_identity_tells_apart_two_servers_with_a_database_of_the_same_name(url: str, database_name: str) -> None:
    server = {
        "postgres": "SELECT system_identifier FROM pg_control_system()",
        "mysql": "SELECT @@server_uuid",
        "mariadb": "SELECT CONCAT(@@hostname, ':', @@port)",
    }
    server_id = run(url, lambda connection: connection.exec_driver_sql(server[database_name]).scalar_one())
    assert run(url, home.read_home, "outbox").identity.startswith(f"{server_id}/")


@on_databases("postgres")
@pytest.mark.parametrize("part", TABLES)
def test_a_failover_is_accepted_at_each_address_that_was_used_before(url: str, part: Part) -> None:
    direct = make_url(url)
    by_name = direct.set(host="localhost")
    edit_record(url, part, identity="the old primary")
    assert run(by_name, home.record_home, part)

    for address in (direct, by_name):
        assert not run(address, home.record_home, part)

    edit_record(url, part, identity="the old primary")
    for address in (direct, by_name):
        assert not run(address, home.describe_copy, part)


@on_databases("postgres")
def test_each_host_of_a_url_counts_and_the_newest_addresses_are_kept(url: str) -> None:
    direct = make_url(url)
    hosts = [f"{host}:{direct.port}" for host in (direct.host, "localhost")]
    edit_record(url, "outbox", addresses=[f"pod-{number}" for number in range(100)])
    run(direct._replace(host=None, port=None).update_query_dict({"host": hosts}), home.record_home, "outbox")

    edit_record(url, "outbox", identity="the old primary")
    for address in (direct, direct.set(host="localhost")):
        assert not run(address, home.describe_copy, "outbox")
    assert len(run(url, home.read_home, "outbox").addresses) < 100


@on_databases("postgres")
def test_an_accepted_database_forgets_the_originals_addresses(url: str) -> None:
    """Otherwise a dump that is restored at the old address would count as the original too."""
    own = run(url, home.read_home, "outbox")
    for part in TABLES:
        edit_record(url, part, **ELSEWHERE)

    run(url, accept_original, by="ann", reason="moved")
    assert [run(url, home.read_home, part) for part in TABLES] == [own, own]


@on_databases("postgres")
def test_a_test_system_and_its_own_copy_refuse_each_broker_of_the_original(url: str) -> None:
    def is_refused(part: Part, broker: str) -> bool:
        try:
            home.refuse_brokers(run(url, home.read_home, part), ["redis://own/", broker])
        except BrokerMismatchError:
            return True
        return False

    tasks = BrokerIdentity("redis", ("tasks:6379",))
    run(url, write_state, task_brokers=json.dumps({"celery": tasks}))
    for broker in ("redis://first/", "redis://second/"):
        run(url, home.record_home, "inbox", brokers=[broker])
    brokers = [("outbox", str(tasks)), ("inbox", "redis://first/"), ("inbox", "redis://second/")]
    brokers += [("inbox", str(tasks)), ("outbox", "redis://first/")]

    run(url, accept_test_copy)  # This is still the original.
    assert not any(run(url, home.read_home, part).refused_brokers for part in TABLES)

    for _ in range(2):
        for part in TABLES:
            edit_record(url, part, **ELSEWHERE)
        run(url, accept_test_copy)
        assert [each for each in brokers if is_refused(*each)] == brokers

    assert run(url, read_task_brokers, ()) == {}  # The test system's relays record their own.
    assert not is_refused("inbox", "redis://third/")
    assert is_refused("inbox", "redis://first/")


@on_databases("postgres")
def test_a_broker_that_often_changes_its_name_keeps_its_address_in_the_record(url: str) -> None:
    for number in range(40):
        run(url, home.record_home, "inbox", brokers=["amqp at rabbit:5672", f"rabbit@{number}"])
        assert {"amqp at rabbit:5672", f"rabbit@{number}"} <= set(run(url, home.read_home, "inbox").brokers)
    assert len(run(url, home.read_home, "inbox").brokers) == 32


@on_databases("postgres")
def test_a_test_systems_relay_sends_no_task_to_the_originals_broker(url: str) -> None:
    original, own = (BrokerIdentity("redis", (address,)) for address in ("production:6379", "staging:6379"))
    run(url, home.move_home, "outbox", list_names([original]))

    with closing(SqlStore(create_own_engine(url), relay_id="relay", lease=FOREVER)) as store:
        guard = BrokerGuard(store.broker_registry, None, {"celery:mail": own, "celery:shop": original}, interval=1)
        assert "the original uses the same broker" in str(guard.check(0, 0.0))


@on_databases("postgres")
def test_a_test_systems_consumer_refuses_the_url_of_the_originals_plugin_broker(url: str) -> None:
    broker = ResolvedBroker("pigeon", BrokerAdapter(), "pigeon://loft")
    run(url, home.move_home, "inbox", list_broker_names(broker, source=object()))

    connections = SimpleNamespace(engine=create_engine(url), run_sql=lambda work, writes: run(url, work))
    refuse_copy(replace(broker, url="pigeon://other-loft"), connections)
    with pytest.raises(BrokerMismatchError, match="pigeon://loft"):
        refuse_copy(broker, connections)


@on_databases("postgres")
def test_the_parts_of_a_test_copy_share_their_refusals_even_if_one_was_accepted_earlier(url: str) -> None:
    """With two outboxes, the command for the first one accepts the inbox."""
    run(url, home.move_home, "inbox", ["the first outbox's broker"])
    edit_record(url, "outbox", **ELSEWHERE, brokers=["the second outbox's broker"])
    run(url, accept_test_copy)

    for part in TABLES:
        refused = run(url, home.read_home, part).refused_brokers
        assert {"the first outbox's broker", "the second outbox's broker"} <= set(refused)


@on_databases("postgres")
def test_a_copy_stays_refused_until_all_of_its_work_is_discarded(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_arguments: object, **_options: object) -> None:
        raise KeyboardInterrupt

    for part in TABLES:
        edit_record(url, part, **ELSEWHERE)
    monkeypatch.setattr(unfinished, "_discard_parked", interrupt)
    with open_tables(Config(database=url)) as transactions, pytest.raises(KeyboardInterrupt):
        unfinished.discard_unfinished(transactions, by="ann", reason="staging")

    assert all(run(url, home.describe_copy, part) for part in TABLES)


def test_outdated_tables_must_be_migrated_before_they_are_accepted(sqlite_url: str) -> None:
    install(sqlite_url, revision=CURRENT - 1)
    with pytest.raises(SchemaMismatchError):
        run(sqlite_url, accept_original, by="ann", reason="moved")


def test_a_plugins_broker_is_recorded_by_each_host_without_credentials_and_options() -> None:
    broker = ResolvedBroker.of("amqp://ann:secret@First:5672,second:5672/shop?heartbeat=5")
    assert broker.list_addresses() == ["amqp://first:5672/shop", "amqp://second:5672/shop"]


@pytest.mark.parametrize(
    ("url", "may_be_same"),
    [
        ("sns://eu-west-1?account=111111111111", True),
        ("sqs://eu-west-1?account=111111111111&endpoint=https://vpce-1.sqs.eu-west-1.vpce.amazonaws.com", True),
        ("sqs://eu-west-1?account=222222222222", False),
        ("sqs://eu-west-2?account=111111111111", False),
        ("sqs://eu-west-1?account=111111111111&endpoint=http://127.0.0.1:9324", False),
    ],
)
def test_on_aws_the_region_and_the_account_are_the_broker(url: str, may_be_same: bool) -> None:
    def list_names_of(broker: ResolvedBroker) -> set[str]:
        return set(list_broker_names(broker, broker.source("mailer", ["orders"])))  # This does not connect.

    original = ResolvedBroker.of("sqs://eu-west-1?account=111111111111")
    assert bool(list_names_of(original) & list_names_of(ResolvedBroker.of(url))) == may_be_same


@pytest.mark.parametrize(
    ("original", "other", "may_be_same"),
    [
        ((("a", "b"),), (("c", "b"),), True),
        ((("a",), "shop"), (("a",), "staging"), False),
        ((("a",), "", "id"), (("b",), "", "id"), True),
        ((("a",), "", "id"), (("a",), "", "other id"), True),
        ((("a",), "", "name", "4.0"), (("a",), "", "other name", "4.1"), True),
        ((("a",), "", "name", "4.0"), (("b",), "", "name", "4.1"), True),
    ],
    ids=["one address", "other namespace", "same ID", "rebuilt at its address", "same address and no ID", "upgraded"],
)
def test_which_broker_may_be_the_originals(original: tuple, other: tuple, may_be_same: bool) -> None:
    first, second = (list_names([None, BrokerIdentity("amqp", *fields)]) for fields in (original, other))
    assert bool(first & second) == may_be_same
