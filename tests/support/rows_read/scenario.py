"""An application and its operator, at work on the tables of `history.py`. Everything runs in the test's process."""

import sys
import threading
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from hashlib import sha1
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery, group
from sqlalchemy import Engine, create_engine, exc, text
from sqlalchemy.orm import Session
from starlette.testclient import TestClient

from pillarbox import (
    Consumer,
    ConsumerSettings,
    Event,
    FailurePolicy,
    Inbox,
    Pillarbox,
    Received,
    Relay,
    RelaySettings,
    RetryPolicy,
    relay_for,
)
from pillarbox.brokers.database.publisher import DatabasePublisher
from pillarbox.brokers.publishing import Outcome, Rejected
from pillarbox.brokers.redis.entries import group_state_key
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.inbox.sql.claims import Claimant, schedule_similar
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.sql import backlog, orphans
from pillarbox.effects import Effects
from pillarbox.errors import BrokerUnavailableError
from pillarbox.events.message import Message
from pillarbox.frameworks import celery
from pillarbox.ops import event_status
from pillarbox.ops.dashboard import Dashboard
from pillarbox.ops.dashboard.screens import SCREENS
from pillarbox.ops.doctor.sql import tables
from pillarbox.ops.status.wiring import collect_backlog
from pillarbox.support.config import Config
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.databases.mysql_sessions import list_other_sessions
from tests.support.deadlines import FOREVER
from tests.support.ops.dashboard import SECRET, login
from tests.support.outbox.catalog import APP, Catalog
from tests.support.rows_read.history import HEADERS, SIZE, event_id, parked_event_id, uuid_of
from tests.support.servers.redis_server import Streams, own_redis

BATCH = 200
"""MySQL changes its plans for lists of 200 or more values."""
ROUNDS = 12
"""PostgreSQL can change to a generic plan after a statement has run ten times."""
WAIT_SECONDS = 240
MAX_MESSAGE_BYTES = 10_000
RETRY = RetryPolicy(base=0.05, cap=0.1, max_attempts=100)
RELAY_SETTINGS = RelaySettings(batch=BATCH, retry=RETRY)


class Shop:
    """The application. The `kind` in an event's payload says how its handlers behave."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.billed = set[str]()
        self._failed_once = set[str]()

    def create_box(self) -> Pillarbox:
        """Return what each process of the application would create."""
        box = Pillarbox(self.engine, broker="database", relay_settings=RELAY_SETTINGS)
        failures = FailurePolicy(retry=RETRY, on_error={KeyError: "dead_letter"})
        billing = box.consumer("billing", sources=["orders", "refunds"], failures=failures)
        mailer = box.consumer("mailer", sources=["orders"], start_at="earliest", failures=failures)
        effects = Effects("mailer", self.engine)

        @billing.on("order.placed")
        def bill(event: Received, session: Session) -> None:
            if event.payload.get("kind") == "invalid":
                raise KeyError("amount")
            if event.payload.get("kind") == "flaky" and str(event.id) not in self._failed_once:
                self._failed_once.add(str(event.id))
                raise TimeoutError("the bank did not respond")

            Inbox("billing").once_by_key(session, f"invoice-{event.id}")
            self.billed.add(str(event.id))

        @mailer.on("order.placed")
        def mail(event: Received) -> None:
            if event.payload.get("kind") == "effect":
                effects.call(event, "mail", lambda _key: {})

        return box


@contextmanager
def _running(worker: Relay | Consumer) -> Iterator[None]:
    """Run a relay or a consumer as its own process would. An embedded consumer would not offer its workers."""
    thread = threading.Thread(target=worker.run, daemon=True)
    thread.start()
    try:
        yield
    finally:
        worker.stop()
        thread.join(FOREVER)


class Scenario:
    """Each step waits for its result, so the same statements run however slow the machine is."""

    def __init__(self, admin: Engine, redis_url: str, inline: Inline) -> None:
        self.commands = set[str]()
        self._admin = admin
        self._redis_url = redis_url
        self._inline = inline
        self._url = admin.url.render_as_string(hide_password=False)
        self._shop = Shop(create_engine(self._url, pool_pre_ping=True))
        self.box = self._shop.create_box()

    def close(self) -> None:
        self._shop.engine.dispose()

    def run(self) -> None:
        self._inspect_with_commands()
        self._open_dashboard()
        self._run_periodic_tasks()

        with self._running_application():
            self._deliver_backlog()
            self._deliver_events()
            self._fail_in_relay()
            reconnected_at = datetime.now(UTC)
            self._reconnect()
        self._run_command(f"reprocess billing --since {reconnected_at.isoformat()} --yes")
        self._share_backlog()

        self._send_tasks()
        self._repair_with_commands()
        self._prune()
        self._resume_long_keys()
        self._run_command("prune --keep-dead 7d", PILLARBOX_RETENTION__ARCHIVE="table")
        self._publish_rows()

    # The application

    @contextmanager
    def _running_application(self) -> Iterator[None]:
        options = {"max_record_bytes": MAX_MESSAGE_BYTES}
        relay = relay_for(self._url, "database", RELAY_SETTINGS, broker_options=options, retention=None)
        with ExitStack() as stack:
            for consumer in self._shop.create_box().consumers.values():
                stack.enter_context(consumer.start())
            stack.enter_context(_running(relay))
            yield

    def _publish_rows(self) -> None:
        """Check and remove a small publication, beside the large one of `history.py`."""
        catalog = Catalog(self._url)
        catalog.execute("INSERT INTO products (id, name) VALUES (1, 'lamp')")
        catalog.engine.dispose()
        self._run_command("resync", PILLARBOX_APP=APP, CATALOG=self._url)
        self._run_command("unpublish products --yes")

    def _deliver_backlog(self) -> None:
        """Publish the outbox's backlog, and let a new consumer start to read it."""
        self._wait_for("NOT EXISTS (SELECT 1 FROM pillarbox_ready)")
        exporter = Pillarbox(self._shop.engine, broker="database").consumer("exporter", sources=["exports"])

        @exporter.on_batch("order.placed")
        def export(events: list[Received], session: Session) -> None:
            pass

        with exporter.start():
            wait_until(lambda: exporter.stats.applied >= 2 * BATCH, WAIT_SECONDS, what="the exporter")

    def _deliver_events(self) -> None:
        (invalid,) = self._add("invalid", ["blocked"])
        for number in range(ROUNDS):
            self._add("plain", ["blocked"])
            self._wait_until_billed(self._add("effect", [number]))
            (timer,) = self._add("plain", [number], delay=FOREVER)
            with self._shop.engine.begin() as connection:
                assert self.box.cancel(connection, timer)

        self._wait_until_billed(self._add("flaky", range(ROUNDS), to="refunds"))
        self._wait_until_billed(self._add("plain", range(ROUNDS), delay=0.5))
        self._wait_for(f"EXISTS (SELECT 1 FROM pillarbox_inbox_parked WHERE event_id = '{invalid}' AND state = 'DEAD')")

    def _fail_in_relay(self) -> None:
        """Cause a dead letter and a retry. Each holds later events of its key."""
        self._add("x" * MAX_MESSAGE_BYTES, ["too-large"])
        self._add("plain", ["too-large"] * 2)
        self._wait_for("EXISTS (SELECT 1 FROM pillarbox_hold WHERE destination = 'orders')")

        def reject(_publisher: object, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
            return [Rejected("try again", scope="event", certain=False)] * len(messages)

        with pytest.MonkeyPatch.context() as patch:  # The database broker itself has no temporary rejections.
            patch.setattr(DatabasePublisher, "publish", reject)
            rejected = self._add("plain", ["rejected"] * 3, to="refunds")
            self._wait_for("EXISTS (SELECT 1 FROM pillarbox_hold WHERE destination = 'refunds')")
        self._wait_until_billed(rejected)

    def _share_backlog(self) -> None:
        """Block one of two processes until it shares its backlog. This uses Redis: the database broker never shares."""
        if self._admin.dialect.name == "sqlite":  # With a single writer, consumers do not share.
            return

        keys_of_one_partition = [key for key in range(1_000) if sha1(b"%d" % key).hexdigest().startswith("0")]
        may_finish = threading.Event()
        handled = set[str]()

        def handle(event: Received) -> None:
            may_finish.wait(FOREVER)
            handled.add(str(event.id))

        with pytest.MonkeyPatch.context() as patch, closing(Streams(self._redis_url)) as streams, ExitStack() as stack:
            patch.setattr(heartbeats, "INTERVAL_SECONDS", 2.0)  # A heartbeat offers the free workers.
            stream = streams.new_name()
            for _ in range(2):
                box = Pillarbox(self._shop.engine, broker=self._redis_url)
                consumer = box.consumer("shipping", sources=[stream], settings=ConsumerSettings(workers=2))
                consumer.on("order.placed")(handle)
                stack.enter_context(_running(consumer))

            def count_partitions_by_owner() -> list[int]:
                state = streams.client.hgetall(group_state_key(stream, "shipping"))
                return list(Counter(state[name] for name in state if name.startswith(b"partition-")).values())

            wait_until(lambda: count_partitions_by_owner() == [8, 8], WAIT_SECONDS, what="both processes to join")
            for key in keys_of_one_partition[:ROUNDS]:
                streams.client.xadd(stream, {"id": str(uuid4()), "key": key, "payload": "{}", **HEADERS})

            try:
                self._wait_for("EXISTS (SELECT 1 FROM pillarbox_inbox_hold WHERE consumer = 'shipping' AND is_shared)")
            finally:
                may_finish.set()
            wait_until(lambda: len(handled) == ROUNDS, WAIT_SECONDS, what="the shared events")

    def _send_tasks(self) -> None:
        """Send tasks while the broker for events is down, and use each command that treats tasks differently."""
        with (
            own_redis() as redis,
            Celery("shop", broker=redis.url, set_as_current=False, fixups=[]) as app,
            Celery("shop", broker=f"{redis.url}/1", set_as_current=False, fixups=[]) as moved,
            pytest.MonkeyPatch.context() as patch,
        ):
            patch.setitem(sys.modules, "shop_tasks", SimpleNamespace(app=app, moved=moved))
            with self._shop.engine.begin() as connection:
                celery.delay(connection, group(app.signature("bill") for _ in range(BATCH)))
            self._run_command("redirect celery:shop/celery celery:shop/mail --yes")

            def refuse(_publisher: object) -> None:
                raise BrokerUnavailableError("The broker has stopped.")

            with pytest.MonkeyPatch.context() as outage:  # It makes the relay search the outbox for its first task.
                outage.setattr(DatabasePublisher, "open", refuse)
                with _running(relay_for(self._url, "database", RELAY_SETTINGS, tasks=app, retention=None)):
                    wait_until(lambda: redis.client.llen("mail") >= BATCH, WAIT_SECONDS, what="the tasks")

            self._run_command("doctor --only task-brokers", PILLARBOX_TASKS="shop_tasks:app")
            self._run_command("reconcile --since 30m --grace 0 --consumer worker=bill", exit_code=1)
            self._run_command("switch-broker --reason test", PILLARBOX_TASKS="shop_tasks:moved")
            self._run_command("accept-database --reason test")

        engine = create_own_engine(self._url)
        with engine.connect() as connection:  # The doctor needs this count only with RabbitMQ.
            assert tables.count_recent_task_receipts(connection, seconds=3_600, limit=BATCH)
        engine.dispose()

    def _reconnect(self) -> None:
        """Close the application's connections and end its consumers' memberships, as a database outage does."""
        if self._admin.dialect.name == "postgresql":
            others = "pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
            self._query(f"SELECT pg_terminate_backend(pid) FROM {others}")
        elif self._admin.dialect.name == "mysql":
            with self._admin.connect() as connection:
                for session in list_other_sessions(connection):
                    with suppress(exc.OperationalError):  # The session may have just ended.
                        connection.exec_driver_sql(f"KILL {session.Id}")
        self._shop.engine.dispose()

        for member_id in self._query("SELECT member_id FROM pillarbox_broker_member WHERE consumer = 'billing'"):
            self._query(f"DELETE FROM pillarbox_broker_member WHERE consumer = 'billing' AND member_id = '{member_id}'")
        self._wait_for("EXISTS (SELECT 1 FROM pillarbox_broker_member WHERE consumer = 'billing')")
        self._wait_until_billed(self._add("plain", range(20)))

    def _run_periodic_tasks(self) -> None:
        """Refresh the metrics, and run the tasks that a relay or a consumer starts only after a while."""
        collect_backlog(Config(database=self._url, broker="database"))

        engine = create_own_engine(self._url)
        claimant = Claimant("billing", ["orders"], token="test", lease=30.0, skip_locked=False)
        with engine.connect() as connection:  # It rolls back.
            schedule_similar(connection, claimant, fingerprint=1, max_attempts=10, count=2)
            backlog.record_backlog(connection)
            orphans.scan_next_window(connection, "relay")
        engine.dispose()

    def _resume_long_keys(self) -> None:
        """Replay the two dead letters that hold thousands of events, and deliver the first of those."""
        self._run_command(f"failures replay {event_id('DEAD', 1)} {parked_event_id(1)} --yes")
        with self._running_application():
            self._wait_until_billed([parked_event_id(SIZE + ROUNDS)])
            self._wait_for(f"(SELECT COUNT(*) FROM pillarbox_parked WHERE state = 'HELD') < {SIZE - BATCH}")

    # The operator

    def _inspect_with_commands(self) -> None:
        self._run_command("init")
        self._run_command("status", exit_code=1)
        self._run_command("doctor", exit_code=1)
        self._run_command("failures list")
        self._run_command("effects list")
        self._run_command("reconcile --since 70m --grace 0", exit_code=7)
        for criteria in ("", "--key key-5001", "--key busy", "--aggregate busy", "--type order.placed --since 2d"):
            self._run_command(f"find {criteria}")
        for failed in (event_id("DEAD"), parked_event_id(3)):
            self._run_command(f"failures show {failed}")
        for traced in (event_id("SENT"), event_id("HELD"), parked_event_id(3)):
            self._run_command(f"trace {traced}", exit_code=1)
            assert event_status(self._url, traced).is_known

    def _open_dashboard(self) -> None:
        pages = [name for name in SCREENS if name not in ("event", "doctor", "ghosts", "runbook")]
        pages += [f"event?id={event_id('SENT')}", "events?q=busy", f"cancel?id={event_id('SCHEDULED')}"]
        with pytest.MonkeyPatch.context() as patch:
            # A page would otherwise be rendered before its queries have finished.
            patch.setattr("pillarbox.ops.dashboard.cache.WAIT_SECONDS", FOREVER)
            patch.setattr("pillarbox.ops.dashboard.screens.SHORT_WAIT_SECONDS", FOREVER)
            with closing(Dashboard(self._url, broker="database", login=login, secret=SECRET)) as dashboard:
                client = TestClient(dashboard, headers={"x-user": "ann"})
                for page in pages:
                    assert client.get(f"/{page}").status_code == 200, page

    def _repair_with_commands(self) -> None:
        self._run_command(f"cancel {event_id('SCHEDULED')}")
        dead_letters = " ".join(event_id("DEAD", n) for n in range(1000, 1000 + BATCH))
        self._run_command(f"failures replay {dead_letters} {parked_event_id(2001)} --yes")
        self._run_command(f"failures discard {event_id('DEAD', 2003)} {parked_event_id(2003)} --reason test --yes")
        self._run_command(f"failures release {event_id('DEAD', 2005)} {parked_event_id(2005)} --yes")
        self._run_command(f"effects resolve {uuid_of(SIZE)} --not-done")
        self._run_command(f"effects show {uuid_of(SIZE)}")
        self._run_command("ack broker-changed --resolved --reason test")
        self._run_command("pause mailer --reason test")
        self._run_command("resume mailer")
        self._run_command("retire legacy --reason test --yes")
        self._query("UPDATE pillarbox_marker SET marked_at = '2999-01-01 00:00:00'")  # `erase` waits for earlier ones.
        # It also waits for `mailer`, which may have stopped before it read its last events.
        end = "SELECT p.next_offset FROM pillarbox_broker_partition p WHERE p.id = partition_id"
        self._query(f"UPDATE pillarbox_broker_offset SET next_offset = ({end}) WHERE consumer = 'mailer'")
        self._run_command("erase order key-7001 --yes")
        self._run_command("redirect orders refunds --yes")

        (row_id,) = self._query(f"SELECT id FROM pillarbox_event WHERE event_id = '{event_id('SENT')}'")
        self._query(f"DELETE FROM pillarbox_receipt WHERE id = {row_id}")
        self._run_command(f"requeue {event_id('SENT')} --yes")

    def _prune(self) -> None:
        # Pruning waits until these findings are resolved.
        self._run_command("prune --once")
        for cause in ("broker-changed", "consumer-missed-events"):
            self._run_command(f"ack {cause} --resolved --reason checked")

        self._run_command("prune --dry-run")
        self._run_command("prune --once", PILLARBOX_RETENTION__ARCHIVE="table")
        assert self._query("SELECT event_id FROM pillarbox_archive LIMIT 1")
        # With --until-empty, the relay and the consumers prune at their end.
        self._run_command("relay --until-empty", exit_code=1, PILLARBOX_RETENTION__ARCHIVE="builtins:len")
        # The command refuses while it knows a consumer of another broker.
        self._query("DELETE FROM pillarbox_inbox_consumer WHERE consumer = 'shipping'")
        self._run_command("prune --part inbox --business-keys --keep 400d")

        with pytest.MonkeyPatch.context() as patch:
            patch.setitem(sys.modules, "full_shop", self)
            self._run_command("run --until-empty", PILLARBOX_APP="full_shop:box")
        assert self._query("SELECT id FROM pillarbox_broker_partition WHERE first_offset > 0")
        assert self._query("SELECT consumer FROM pillarbox_inbox_pruning WHERE succeeded_at IS NOT NULL")

        self._run_command("prune --part inbox --keep 400d")

    # Helpers

    def _run_command(self, line: str, *, exit_code: int = 0, **variables: str) -> None:
        settings = {"PILLARBOX_DATABASE": self._url, "PILLARBOX_BROKER": "database"}
        settings["PILLARBOX_RETENTION__BATCH"] = str(BATCH)
        arguments = line.split()
        finished = self._inline.run(*arguments, env=settings | variables)
        assert finished.code == exit_code, (line, finished)
        self.commands.add(arguments[0])

    def _add(self, kind: str, keys: Iterable[object], *, to: str = "orders", delay: float = 0) -> list[str]:
        events = [Event({"kind": kind}, type="order.placed", key=str(key)) for key in keys]
        available_at = datetime.now(UTC) + timedelta(seconds=delay) if delay else None
        with self._shop.engine.begin() as connection:
            added = self.box.add_all(connection, events, to=to, available_at=available_at)
        return [str(event.id) for event in added]

    def _query(self, sql: str) -> Sequence[Any]:
        with self._admin.connect() as connection:
            result = connection.execute(text(sql))
            return result.scalars().all() if result.returns_rows else []

    def _wait_for(self, condition: str) -> None:
        wait_until(lambda: self._query(f"SELECT {condition}")[0], WAIT_SECONDS, what=condition)

    def _wait_until_billed(self, event_ids: Collection[str]) -> None:
        wait_until(lambda: self._shop.billed.issuperset(event_ids), WAIT_SECONDS, what="the consumer `billing`")
