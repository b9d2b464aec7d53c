"""The commands, the relay's pruning and real consumer processes with `broker="database"`."""

import signal
import sys
from contextlib import ExitStack, closing
from operator import itemgetter
from pathlib import Path
from types import ModuleType

import pytest

from pillarbox import Consumer, FailurePolicy, Received, relay_for
from pillarbox_lab.brokers import make_publisher, make_source
from services.waiting import wait_until
from tests.support.cli.processes import Cli, Inline
from tests.support.cli.shop import Shop
from tests.support.deadlines import FOREVER

MESSAGES = "SELECT COUNT(*) FROM pillarbox_broker_message"


def consume(shop: Shop, name: str, count: int, *, fail_on: int | None = None) -> None:
    consumer = Consumer(
        name,
        database=shop.database,
        broker=shop.broker,
        sources=["orders"],
        failures=FailurePolicy(on_error={ValueError: "dead_letter"}),
        broker_options={"table_prefix": shop.table_prefix} if shop.table_prefix else {},
    )

    @consumer.on("order.created")
    def handle(event: Received) -> None:
        if event.payload["n"] == fail_on:
            raise ValueError("no such order")

    with consumer.start() as running:
        running.wait_until(lambda: running.stats.applied + running.stats.dead == count, 60)


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["postgres", "mysql", "mariadb", "sqlite"], indirect=True)
def test_an_operator_can_inspect_replay_erase_retire_and_prune(inline: Inline, database_url: str) -> None:
    shop = Shop.create(database_url, "database", "shop_")

    def run(*arguments: str, codes: tuple[int, ...] = (0,)) -> str:
        finished = inline.run(*arguments, env=shop.env | {"PILLARBOX_TABLE_PREFIX": "shop_"})
        assert finished.code in codes, finished.out + finished.err
        return finished.out

    consume(shop, "old", 0)
    event_ids = shop.add_events(3)
    run("relay", "--until-empty")
    consume(shop, "stock", 3, fail_on=1)

    assert '"pending": 3' in run("status", "--json", codes=(0, 1, 7))
    assert "old on orders: 0 processes, 3 waiting" in run("doctor", "--only", "database-broker", codes=(7,))
    assert "no such order" in run("trace", event_ids[1], "--consumer", "stock=orders", codes=(0, 1, 7))
    dead_letters = ("--consumer", "stock")
    assert event_ids[1] in run("failures", "list", *dead_letters, "--json")
    run("failures", "replay", event_ids[1], *dead_letters, "--reason", "fixed")
    consume(shop, "stock", 1)
    assert shop.rows("SELECT COUNT(*) FROM pillarbox_inbox_event") == [(3,)]

    run("prune", "--keep", "0")
    assert shop.rows(MESSAGES) == [(3,)]
    run("erase", "order", "0", "--yes", "--cancel-unsent")  # The consumer `old` has not read this event.
    assert shop.rows(f"{MESSAGES} WHERE length(payload) = 0") == [(1,)]
    run("retire", "old", "--reason", "removed", codes=(2,))  # It has waiting messages.
    run("retire", "old", "--reason", "removed", "--yes")
    assert "3 broker messages" in run("prune", "--keep", "0")
    assert shop.rows(MESSAGES) == [(0,)]


def test_retiring_one_topic_of_a_running_consumer_is_confirmed_and_audited(inline: Inline, sqlite_url: str) -> None:
    shop = Shop.create(sqlite_url, "database")
    shop.add_events(2)
    inline.run("relay", "--until-empty", env=shop.env)
    consume(shop, "stock", 2)
    shop.add_events(1)
    inline.run("relay", "--until-empty", env=shop.env)
    shop.execute("DELETE FROM pillarbox_inbox_consumer")
    consumer = Consumer("stock", database=shop.database, broker=shop.broker, sources=["returns"])
    consumer.on("order.created")(ignore)
    with consumer.start():
        wait_until(lambda: shop.rows("SELECT 1 FROM pillarbox_inbox_consumer"))
        assert inline.run("retire", "stock", "--reason", "moved", env=shop.env).code == 2
        assert shop.rows("SELECT COUNT(*) FROM pillarbox_broker_offset") == [(32,)]
        assert "retired on orders" in inline.run("retire", "stock", "--reason", "moved", "--yes", env=shop.env).out
    assert shop.rows("SELECT COUNT(*) FROM pillarbox_broker_offset") == [(16,)]
    audit = shop.rows("SELECT action, subject, reason, affected, retired_name FROM pillarbox_audit")
    assert audit == [("retire", "stock on orders", "moved", 1, None)]


def test_retire_and_prune_need_no_broker_setting_for_the_outboxs_database(inline: Inline, sqlite_url: str) -> None:
    shop, env = Shop.create(sqlite_url, "database"), {"PILLARBOX_DATABASE": sqlite_url}
    shop.add_events(2)
    relay_for(shop.database, shop.broker).run(until_empty=True)
    with closing(make_source(f"database+{sqlite_url}", "old", ["orders"], {"lease": FOREVER})) as member:
        member.open()  # It sends no heartbeats to this database.
        inline.run("retire", "old", "--reason", "removed", env=env).assert_stderr("still running")
    assert inline.run("retire", "old", "--reason", "removed", "--yes", env=env).code == 0
    assert "2 broker messages" in inline.run("prune", "--keep", "0", env=env).out


def test_doctor_reports_messages_that_a_move_to_another_broker_left_behind(inline: Inline, sqlite_url: str) -> None:
    shop = Shop.create(sqlite_url, "database")
    doctor = ("doctor", "--only", "database-broker", "--broker", "kafka://127.0.0.1:1")
    consume(shop, "stock", 0)
    assert "after a move" not in inline.run(*doctor, env=shop.env).out
    shop.add_events(2)
    relay_for(shop.database, shop.broker).run(until_empty=True)
    result = inline.run(*doctor, env=shop.env)
    assert result.code == 1
    assert "stock has 2 messages of orders left in the database broker" in result.out


def test_retire_and_erase_refuse_to_leave_out_a_separate_database(inline: Inline, shop: Shop) -> None:
    inline.run("relay", "--until-empty", env=shop.env)
    for command in (["retire", "old", "--reason", "removed"], ["erase", "order", "0", "--yes"]):
        inline.run(*command, env={"PILLARBOX_DATABASE": shop.database}).assert_stderr("PB-001", "log.db", "--broker")


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["postgres", "mysql", "mariadb", "sqlite"], indirect=True)
def test_events_that_a_restore_of_the_broker_has_lost_are_reported_and_can_be_published_again(
    inline: Inline, database_url: str, tmp_path: Path
) -> None:
    shop = Shop.create(f"sqlite:///{tmp_path / 'outbox.db'}", f"database+{database_url}")
    broker, lost_file = Shop.create(database_url, ""), str(tmp_path / "lost.jsonl")

    def relay_reports_a_change() -> bool:
        relay_for(shop.database, shop.broker).run(until_empty=True)
        return "broker-changed" in inline.run("status", "--json", env=shop.env).out

    shop.add_events(2)
    assert not relay_reports_a_change()
    broker.execute("DELETE FROM pillarbox_broker_message")
    broker.execute("UPDATE pillarbox_broker_partition SET next_offset = 0")
    shop.add_events(3)  # These events get the offsets of the lost ones.
    assert relay_reports_a_change()

    consume(shop, "stock", 3)
    inline.run("reconcile", "--since", "1h", "--grace", "0", "--out", lost_file, env=shop.env)
    inline.run("requeue", "--file", lost_file, "--include-unapplied", "--yes", "--reason", "restored", env=shop.env)
    inline.run("ack", "broker-changed", "--resolved", "--reason", "requeued", env=shop.env)
    assert not relay_reports_a_change()
    consume(shop, "stock", 2)
    assert shop.rows("SELECT COUNT(*) FROM pillarbox_inbox_event") == [(5,)]


def test_a_running_relay_reports_a_recreated_broker(shop: Shop, tmp_path: Path) -> None:
    with relay_for(shop.database, shop.broker).running() as relay:
        shop.add_events(1)
        wait_until(lambda: relay.stats.sent == 1)
        for path in tmp_path.glob("log.db*"):
            path.unlink()
        shop.add_events(1)
        wait_until(lambda: relay.stats.sent == 2)
    ((change,),) = shop.rows("SELECT detail FROM pillarbox_incident WHERE kind = 'broker-changed'")
    assert "has lost at least 1 message" in str(change)


@pytest.mark.long
@pytest.mark.parametrize("as_publisher", [False, True])
def test_erase_retire_and_prune_find_a_broker_that_is_given_as_an_import_path(
    inline: Inline, sqlite_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, as_publisher: bool
) -> None:
    broker_file = f"sqlite:///{tmp_path / 'events.db'}"
    shop, broker = Shop.create(sqlite_url, f"database+{broker_file}"), Shop(broker_file, "")
    shop.add_events(2)
    inline.run("relay", "--until-empty", env=shop.env)
    module = ModuleType("broker_settings")
    vars(module)["broker"] = (lambda: make_publisher(shop.broker)) if as_publisher else shop.broker
    monkeypatch.setitem(sys.modules, module.__name__, module)
    env = shop.env | {"PILLARBOX_BROKER": "broker_settings:broker"}

    inline.run("erase", "order", "0", "--yes", env=env)
    assert broker.rows(f"{MESSAGES} WHERE length(payload) = 0") == [(1,)]
    inline.run("retire", "orders", "--reason", "unused", env=env)
    assert "would be removed too" in inline.run("prune", "--keep", "0", "--dry-run", env=env).err
    assert "2 broker messages" in inline.run("prune", "--keep", "0", env=env).out


@pytest.mark.long
def test_init_and_the_relays_pruning_cover_a_separate_database(cli: Cli, inline: Inline, postgres_url: str) -> None:
    shop = Shop.create(f"sqlite:///{cli.folder / 'shop.db'}", f"database+{postgres_url}")
    assert "In the broker's database" in inline.run("init", env=shop.env).out
    shop.add_events(3)
    retention = {"PILLARBOX_RETENTION__KEEP": "0", "PILLARBOX_RETENTION__INTERVAL": "0.1"}
    with cli.started("relay", env=shop.env | retention):
        consumer = Consumer("stock", database=shop.database, broker=shop.broker, sources=["orders"])
        consumer.on("order.created")(ignore)
        with consumer.start() as running:
            running.wait_until(lambda: running.stats.applied == 3, 60)
        wait_until(lambda: Shop(postgres_url, "").rows(MESSAGES) == [(0,)], interval=0.1)


def ignore(event: Received) -> None: ...


WORKER = """
import os, time
from sqlalchemy import Connection, text
from pillarbox import Consumer, Received

consumer = Consumer(
    "stock", database=os.environ["PILLARBOX_DATABASE"], broker="database", sources=["orders"],
    broker_options={"lease": 2},
)

@consumer.on("order.created")
def handle(event: Received, connection: Connection) -> None:
    time.sleep(0.005)
    values = {"k": event.key, "id": str(event.id), "pid": os.getpid(), "at": time.monotonic_ns()}
    connection.execute(text("INSERT INTO handled VALUES (:k, :id, :pid, :at)"), values)
"""


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["postgres", "mysql", "mariadb"], indirect=True)
def test_each_key_stays_in_order_while_one_process_is_killed_and_another_is_frozen(cli: Cli, database_url: str) -> None:
    shop = Shop.create(database_url, "database")
    shop.execute("CREATE TABLE handled (k VARCHAR(50), event_id VARCHAR(36), pid INTEGER, handled_at BIGINT)")
    (cli.folder / "worker.py").write_text(WORKER)
    with ExitStack() as stack:
        stack.enter_context(cli.started("relay", env=shop.env))
        killed, frozen, _ = (
            stack.enter_context(cli.started("consume", "worker:consumer", env=shop.env)).process for _ in range(3)
        )
        wait_until(lambda: len(shop.rows("SELECT DISTINCT owner FROM pillarbox_broker_offset WHERE owner <> ''")) == 3)
        sent = [event_id for _ in range(20) for event_id in shop.add_events(50)]
        frozen.send_signal(signal.SIGSTOP)
        killed.kill()
        wait_until(lambda: len(shop.rows("SELECT 1 FROM pillarbox_broker_member")) == 1, interval=0.1)
        sent += [event_id for _ in range(10) for event_id in shop.add_events(50)]
        frozen.send_signal(signal.SIGCONT)
        wait_until(lambda: len(shop.rows("SELECT 1 FROM handled")) >= len(sent), interval=0.2)
    handled = shop.rows("SELECT k, event_id FROM handled ORDER BY handled_at")
    added = shop.rows("SELECT event_key, event_id FROM pillarbox_event ORDER BY id")
    assert sorted(handled, key=itemgetter(0)) == sorted(added, key=itemgetter(0))
