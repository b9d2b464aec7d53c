"""`erase` refuses while the event that deletes a person from a copy is unbuilt, unsent, unread or unfinished."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from pillarbox import Event, Received, relay_for
from pillarbox.brokers.subscriptions import Subscription
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.retention.consumer_delays import ConsumerDelays, Delay, Evidence, Waits
from pillarbox.core.retention.routes import Route
from pillarbox.core.rows.background import BackgroundBuilder
from pillarbox.db.markers import FORCED_ROW, ROW, Priority
from pillarbox.db.schema import inbox_consumer, outbox_receipt
from pillarbox.ops.repair import erase_everywhere
from pillarbox.ops.repair.sql import erase as erase_sql
from services.waiting import wait_until
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Finished, Inline
from tests.support.cli.shop import Shop, parked_event
from tests.support.databases.aging import set_age
from tests.support.databases.migrations import on_databases
from tests.support.ops.repairs import TOMORROW
from tests.support.outbox.catalog import Catalog, Product

ADDRESS = "ann@example.org"


def to_event(product: Product, deleted: bool) -> Event:
    """The deletion has the address too, so the ledger stores it."""
    payload = {"id": product.id, "name": product.name}
    return Event(payload, type="deleted" if deleted else "changed", aggregate=("product", product.id))


class Application(Catalog):
    """The person 1 and a bystander are published, and the consumer `search` has copied both."""

    def __init__(self, url: str, inline: Inline) -> None:
        super().__init__(url, to_event, key="id")
        self.inline = inline
        self.copied: dict[int, str] = {}
        self.execute(f"INSERT INTO products (id, name) VALUES (1, '{ADDRESS}'), (2, 'bob')")
        self.consumer = self.box.consumer("search", sources=["rows"], start_at="earliest")

        @self.consumer.on("changed")
        def store(event: Received) -> None:
            self.copied[event.payload["id"]] = event.payload["name"]

        @self.consumer.on("deleted")
        def remove(event: Received) -> None:
            self.copied.pop(event.payload["id"], None)

        self.builder.build_all()
        self.publish()
        self.consume(2)

    def publish(self) -> None:
        relay_for(self.url, "database", retention=None).run(until_empty=True)

    def consume(self, count: int) -> None:
        finished = self.count_handled() + count
        with self.consumer.start():
            wait_until(lambda: self.count_handled() == finished)

    def count_handled(self) -> int:
        return self.execute("SELECT COUNT(applied_at) FROM pillarbox_inbox_event")[0][0]

    def run(self, *arguments: str) -> Finished:
        return self.inline.run(*arguments, env={"PILLARBOX_DATABASE": self.url, "PILLARBOX_BROKER": "database"})

    def erase(self, *options: str) -> Finished:
        return self.run("erase", "product", "1", "--yes", *options)

    def count_addresses(self) -> int:
        tables = ("pillarbox_event", "pillarbox_broker_message")
        payloads = [bytes(row[0]) for table in tables for row in self.execute(f"SELECT payload FROM {table}")]
        return sum(ADDRESS.encode() in payload for payload in payloads)

    def assert_refused(self, reason: str) -> None:
        before = self.count_addresses()
        for options in ([], ["--cancel-unsent"], ["--dry-run"]):
            finished = self.erase(*options)
            assert finished.code == 1
            assert reason in " ".join(finished.err.split())
        assert self.count_addresses() == before


def report_delays(monkeypatch: pytest.MonkeyPatch, list_delays: Callable[[], list[Delay]]) -> None:
    delays = SimpleNamespace(measure=lambda *_, **__: Waits(list_delays(), 0.0))
    monkeypatch.setattr(erase_everywhere, "create_delays", lambda _config: delays)


@pytest.fixture
def application(database_url: str, inline: Inline, monkeypatch: pytest.MonkeyPatch) -> Iterator[Application]:
    monkeypatch.setattr(erase_sql, "_BUILD_SECONDS", 0.0)
    application = Application(database_url, inline)
    yield application
    application.engine.dispose()


@on_databases("sqlite", "postgres", "mysql")
@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_a_deleted_person_is_erased_only_after_the_deletion_has_reached_the_copy(application: Application) -> None:
    application.execute("INSERT INTO pillarbox_publication (publication) VALUES ('articles'), ('users')")
    application.execute("DELETE FROM products WHERE id = 1")
    application.assert_refused("products has changes without an event")

    application.builder.build_all()
    application.assert_refused("1 unsent event")

    application.publish()
    application.assert_refused("in rows may be unread by search")

    application.consume(1)
    assert application.erase().code == 0

    list(application.builder.check(force=True))
    application.publish()
    assert (application.copied, application.count_addresses()) == ({2: "bob"}, 0)


@on_databases("sqlite", "postgres", "mysql")
@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_a_slow_marker_delays_the_erasure_only_if_it_may_release_the_stored_deletion(application: Application) -> None:
    @contextmanager
    def marked(priority: Priority, source: str, key: str) -> Iterator[None]:
        with application.builder.lock() as tables:
            tables.mark(priority, source, [key])
        yield
        application.execute("DELETE FROM pillarbox_marker")

    own = [(Priority.FAILED, ROW, "1"), (Priority.BACKFILL, ROW, "1"), (Priority.FAILED, "a relation", "5")]
    others = [(Priority.RELATED, "a relation", "5"), (Priority.REQUEST, ROW, "")]
    for marker in [*own, (Priority.BACKFILL, FORCED_ROW, "1"), *others]:
        with marked(*marker):
            assert application.erase("--dry-run").code == 1
            assert application.run("erase", "product", "10", "--dry-run").code == 0

    for marker in [(Priority.FAILED, ROW, "2"), (Priority.BACKFILL, ROW, "2"), (Priority.FAILED, FORCED_ROW, "2")]:
        with marked(*marker):
            assert application.erase("--dry-run").code == 0

    with marked(Priority.FAILED, ROW, "1"):
        application.execute("UPDATE pillarbox_marker SET publication = 'other'")
        assert application.erase("--dry-run").code == 0


@on_databases("postgres")
def test_a_stored_deletion_is_found_whichever_characters_its_aggregate_has(
    database_url: str, inline: Inline, monkeypatch: pytest.MonkeyPatch
) -> None:
    def erase(name: str) -> Finished:
        return inline.run("erase", "user", name, "--dry-run", "--database", database_url)

    catalog = Catalog(database_url, lambda row, _: Event({}, type="changed", aggregate=("user", row.name)), key="id")
    catalog.execute("INSERT INTO products (id, name) VALUES (1, 'zoé')")
    catalog.builder.build_all()
    with catalog.builder.lock() as tables:
        tables.mark(Priority.FAILED, ROW, ["1"])
    catalog.engine.dispose()

    monkeypatch.setattr(erase_sql, "_BUILD_SECONDS", 0.0)
    erase("zoé").assert_stderr("has changes without an event")
    assert "has changes without an event" not in erase("zo%").err


@on_databases("sqlite")
def test_without_triggers_a_stored_deletion_must_be_published_first(database_url: str, inline: Inline) -> None:
    catalog = Catalog(database_url, to_event, key="id", triggers=False, check_every=3600)
    catalog.execute(f"INSERT INTO products (id, name) VALUES (1, '{ADDRESS}')")
    BackgroundBuilder([catalog.builder], "relay", catalog.engine).build_all(list(Priority), bool)
    catalog.execute("DELETE FROM products")

    def erase(key: str = "1") -> Finished:
        relay_for(database_url, "database", retention=None).run(until_empty=True)
        return inline.run(
            "erase", "product", key, "--yes", "--database", database_url, env={"PILLARBOX_BROKER": "database"}
        )

    assert "still stores the aggregate's deletion" in " ".join(erase().err.split())
    assert "still stores" not in " ".join(erase("2").err.split())
    list(catalog.builder.check())
    assert "still stores" not in " ".join(erase().err.split())
    catalog.engine.dispose()


@on_databases("sqlite")
def test_later_changes_of_a_busy_table_do_not_delay_the_erasure(
    application: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    def build_and_write(_seconds: float) -> None:
        application.builder.build_all()
        time.sleep(0.01)  # SQLite's clock counts milliseconds.
        application.execute("UPDATE products SET name = name || 'b' WHERE id = 2")

    monkeypatch.setattr(erase_sql, "_BUILD_SECONDS", 60.0)
    monkeypatch.setattr(erase_sql, "time", SimpleNamespace(monotonic=time.monotonic, sleep=build_and_write))
    application.execute("UPDATE products SET name = 'b' WHERE id = 2")

    assert application.erase().code == 0


@on_databases("sqlite")
def test_a_failed_event_of_a_published_row_must_be_finished_first(application: Application) -> None:
    [(event_id,)] = application.execute("SELECT event_id FROM pillarbox_event WHERE aggregate_id = '1'")
    Shop(application.url, "database").park(parked_event(event_id, "1", "TimeoutError"))
    application.assert_refused(f"'stock' has not finished the aggregate's event {event_id}")

    assert application.run("failures", "discard", event_id, "--reason", "not needed", "--yes").code == 0
    assert application.erase().code == 0


@on_databases("sqlite")
def test_a_scheduled_event_can_be_canceled_beside_published_rows(application: Application) -> None:
    with application.engine.begin() as connection:
        reminder = Event({}, type="changed", aggregate=("product", 1))
        application.box.add(connection, reminder, available_at=TOMORROW)

    assert (application.erase().code, application.erase("--cancel-unsent").code) == (1, 0)


def test_an_added_event_that_has_failed_is_given_up_only_on_request(inline: Inline, sqlite_url: str) -> None:
    shop = Shop.create(sqlite_url, "database")
    (event_id,) = shop.add_events(1)
    relay_for(sqlite_url, "database").run(until_empty=True)
    shop.park(parked_event(event_id, "0", "TimeoutError"))

    def erase(*options: str) -> tuple[int, Any]:
        finished = inline.run("erase", "order", "0", "--yes", *options, env=shop.env)
        return finished.code, shop.rows("SELECT COUNT(*) FROM pillarbox_inbox_parked")

    assert (erase(), erase("--cancel-unsent")) == ((1, [(1,)]), (0, [(0,)]))


@pytest.mark.parametrize(
    ("delays", "idle", "is_behind"),
    [
        ([Delay("stock", 59)], [], False),
        ([Delay("stock", 61)], [], True),
        ([Delay("stock", 61)], ["stock"], False),  # The broker knows better than the last heartbeat.
        ([Delay("stock", 61, "orders", waiting=5)], ["stock"], True),  # Its messages have expired.
        ([Delay("stock", None, finding="consumer-missed-events")], ["stock"], True),
        ([Delay("stock", None, route=Route(["kafka"], ["invoices"]))], [], False),
        ([Delay("stock", 0, "orders", waiting=5)], [], True),  # RabbitMQ does not report the age.
        ([Delay("stock", 0, "orders", waiting=5), Delay("stock", 2)], [], False),
        ([Delay("stock", 0, "orders", waiting=5), Delay("tax", 2)], [], True),
        ([Delay("stock", None, "orders", waiting=5), Delay("stock", 2)], [], True),
        ([Delay("stock", 0, "orders")], [], False),
        ([Delay("stock", None)], [], True),
        ([Delay("stock", 60)], ["tax"], True),
    ],
)
def test_who_may_not_have_had_an_event_of_a_minute_ago(delays: list[Delay], idle: list[str], is_behind: bool) -> None:
    assert bool(Waits(delays, 0.0, idle).find_behind("orders", 60)) == is_behind


@on_databases("sqlite")
def test_an_unread_deletion_delays_the_erasure_although_older_events_are_read(
    application: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    report_delays(monkeypatch, lambda: [Delay("search", 3_600)])
    set_age(application.engine, 1, outbox_receipt.c.sent_at)
    assert application.erase("--dry-run").code == 0

    application.execute("DELETE FROM products WHERE id = 1")
    application.builder.build_all()
    application.publish()
    application.assert_refused("in rows may be unread by search")


@on_databases("sqlite")
def test_an_erasure_can_be_repeated_while_a_consumer_is_behind(
    application: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert application.erase().code == 0
    report_delays(monkeypatch, lambda: [Delay("search", None)])
    assert application.erase().code == 0


@on_databases("sqlite")
def test_each_destination_of_the_aggregate_must_have_been_read(
    application: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    with application.engine.begin() as connection:
        application.box.add(connection, Event({}, type="changed", aggregate=("product", 1)), to="audit")
    application.publish()

    for destination in ("rows", "audit"):
        delay = Delay("search", None, route=Route(["kafka"], [destination]))
        report_delays(monkeypatch, lambda delay=delay: [delay])
        application.assert_refused(f"in {destination} may be unread by search")


@on_databases("sqlite")
def test_an_event_that_is_parked_while_the_broker_is_asked_delays_the_erasure(
    application: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    def park_and_acknowledge() -> list[Delay]:
        Shop(application.url, "database").park(parked_event(event_id, "1", "TimeoutError"))
        return []

    [(event_id,)] = application.execute("SELECT event_id FROM pillarbox_event WHERE aggregate_id = '1'")
    report_delays(monkeypatch, park_and_acknowledge)
    application.erase().assert_stderr("has not finished")


@on_databases("sqlite")
def test_a_deletion_that_is_built_while_the_erasure_waits_must_be_sent_first(
    application: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0, sleep=lambda _: application.builder.build_all())
    monkeypatch.setattr(erase_sql, "time", clock)
    application.execute("DELETE FROM products WHERE id = 1")
    application.erase().assert_stderr("1 unsent event")


@on_databases("sqlite")
@pytest.mark.parametrize(
    ("waiting", "problem", "code"),
    [((0, 0), "", 0), ((0, 5), "", 1), ((0, 0), "some queues are hidden", 1)],
    ids=["idle", "one source waits", "incomplete answer"],
)
def test_a_stopped_consumer_delays_nothing_only_if_the_broker_has_nothing_for_it(
    application: Application, monkeypatch: pytest.MonkeyPatch, waiting: tuple[int, int], problem: str, code: int
) -> None:
    sources = ("rows", "audit")
    with application.engine.begin() as connection:
        connection.exec_driver_sql("DELETE FROM pillarbox_inbox_consumer")
        heartbeats.write(connection, "search", "host", heartbeats.Report(broker="database", sources=sources))
    set_age(application.engine, 1, inbox_consumer.c.seen_at)

    groups = [Subscription("search", source, 0, count, 0.0) for source, count in zip(sources, waiting, strict=True)]
    evidence = Evidence(subscriptions=groups, broker_problem=problem, broker="database")
    monkeypatch.setattr(ConsumerDelays, "_ask_broker", lambda *_: evidence)
    assert application.erase("--dry-run").code == code


@on_databases("sqlite")
@pytest.mark.parametrize("position", [0, 1])
def test_a_failed_event_in_any_inbox_delays_the_erasure(application: Application, position: int) -> None:
    [(event_id,)] = application.execute("SELECT event_id FROM pillarbox_event WHERE aggregate_id = '1'")
    inboxes = [Shop.create(f"sqlite:///{application.inline.folder}/inbox-{n}.db", "database") for n in range(2)]
    inboxes[position].park(parked_event(event_id, "1", "TimeoutError"))

    application.erase(*(f"--inbox={inbox.database}" for inbox in inboxes)).assert_stderr("has not finished")
