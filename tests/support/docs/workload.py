"""The workload that every procedure must get through, and the ledger that shows whether it did.

After `Workload.start`, the application is in an awkward state:

- The consumer `stock` has a retrying event and a dead letter, and each of them holds a later event.
- The consumer `mail` is behind: messages wait for it in the broker.
- The outbox has unpublished events. One of them is the first event of the rare type.
- An event that was added two weeks ago is scheduled for tomorrow.

Relays and consumers run only when a test asks for it, so each state is exact. They run in the test's process.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any, Literal

import pytest
from sqlalchemy import Column, Integer, MetaData, String, Table, create_engine, text
from sqlalchemy.orm import Session

from pillarbox import Consumer, Event, FailurePolicy, Outbox, Pillarbox, Received, RetryPolicy, install, relay_for
from services.access import fresh_database, unique
from services.layout import Layout
from services.postgres import binaries
from services.waiting import wait_until
from tests.support.cli.processes import Finished, Inline

COMMON, RARE = "order.changed", "order.refunded"
KEYS = ("a", "b", "c", "retry", "dead")
FAILURES = FailurePolicy(
    retry=RetryPolicy(base=0.3, cap=0.3, max_attempts=1_000), on_error={PermissionError: "dead_letter"}
)
ledger = Table(
    "ledger",
    MetaData(),
    Column("id", Integer, primary_key=True),
    Column("service", String(20)),
    Column("event_key", String(20)),
    Column("number", Integer),
)
NumbersByKey = dict[str, list[int]]


def postgres_environment() -> dict[str, str]:
    return {**os.environ, "PATH": f"{binaries(Layout.of_checkout())}{os.pathsep}{os.environ['PATH']}"}


class Database:
    """One database of the workload. Backups work only on PostgreSQL."""

    def __init__(self, url: str) -> None:
        self.url, self.libpq_url = url, url.replace("+psycopg", "")
        self.engine = create_engine(url)

    def create_tables(self) -> Database:
        install(self.engine)
        ledger.create(self.engine)
        return self

    def execute(self, *statements: str) -> list[Any]:
        """Execute the statements in one transaction, and return the rows of the last one."""
        with self.engine.begin() as connection:
            results = [connection.execute(text(statement)) for statement in statements]
            return list(results[-1]) if results[-1].returns_rows else []

    def back_up(self) -> bytes:
        return subprocess.check_output(["pg_dump", self.libpq_url], env=postgres_environment(), timeout=60)

    def restore(self, backup: bytes) -> None:
        self.execute("DROP SCHEMA public CASCADE", "CREATE SCHEMA public")
        self.engine.dispose()
        command = ["psql", "-X", "--single-transaction", "--set=ON_ERROR_STOP=1", self.libpq_url]
        subprocess.check_output(command, input=backup, env=postgres_environment(), timeout=60)


@dataclass
class Service:
    """The deployed release of a consumer. A test changes these fields to deploy another release.

    Attributes:
        role: The service's name in the ledger. The consumer's `name` is unique, because tests share the brokers.
        errors: The exception that the handler raises for a key.
        skipped_ids: The IDs of the events for which the handler returns immediately.
        add_follow_up: The handler calls it with its session, and the event's key and number.
    """

    role: str
    name: str
    sources: list[str]
    handles: tuple[str, ...] = (COMMON, RARE)
    ignores: tuple[str, ...] = ()
    errors: dict[str, type[Exception]] = field(default_factory=dict)
    skipped_ids: set[str] = field(default_factory=set)
    failures: FailurePolicy = FAILURES
    start_at: Literal["earliest", "latest"] = "earliest"
    add_follow_up: Callable[[Session, str, int], None] = lambda *_: None

    def handle(self, event: Received, session: Session) -> None:
        if event.id in self.skipped_ids:
            return
        self.apply(str(event.key), event.payload["number"], session)

    def apply(self, key: str, number: int, session: Session) -> None:
        session.execute(ledger.insert().values(service=self.role, event_key=key, number=number))
        self.add_follow_up(session, key, number)
        if key in self.errors:
            raise self.errors[key]


class Workload:
    """An application with two consumers. `added` has the numbers of each key's events, in their order."""

    def __init__(self, inline: Inline, stack: ExitStack, database_url: str, broker: str, topic: str) -> None:
        self._inline, self._stack = inline, stack
        self.broker, self.topic = broker, topic
        self.outbox = self.inbox = self._connect(database_url).create_tables()
        self.services: list[Service] = []
        self.stock, self.mail = self.add_service("stock"), self.add_service("mail")
        self.added: NumbersByKey = {}

    def add_service(self, role: str) -> Service:
        self.services.append(Service(role, unique(role), [self.topic]))
        return self.services[-1]

    def create_database(self) -> Database:
        """Return another empty database on the same server."""
        server = self.outbox.engine.url.set(database="postgres").render_as_string(hide_password=False)
        return self._connect(self._stack.enter_context(fresh_database(server)))

    def _connect(self, url: str) -> Database:
        database = Database(url)
        self._stack.callback(database.engine.dispose)
        return database

    # The producer

    def start(self) -> None:
        """Create the state that this module's docstring describes."""
        self.schedule_event()
        self.add_round(rare=False)
        self.work()
        self.break_handler()
        self.add_round(rare=False)
        self.add_round(rare=False)
        self.work(self.stock)
        assert self.list_parked(self.stock) == ["DEAD", "HELD", "HELD", "RETRY"]
        self.add_round()

    def create_event(self, key: str, event_type: str = COMMON) -> Event[Any]:
        numbers = self.added.setdefault(key, [])
        numbers.append(len(numbers))
        return Event({"number": numbers[-1]}, type=event_type, key=key)

    def create_round(self, *, rare: bool = True) -> list[Event[Any]]:
        """Return a common event for each key, and a rare event for the key "a"."""
        return [*map(self.create_event, KEYS), *([self.create_event("a", RARE)] if rare else [])]

    def add_round(self, *, rare: bool = True, to: str | None = None) -> None:
        with self.outbox.engine.begin() as connection:
            for event in self.create_round(rare=rare):
                Outbox().add(connection, event, to or self.topic)

    def schedule_event(self) -> None:
        tomorrow = datetime.now(UTC) + timedelta(days=1)
        with self.outbox.engine.begin() as connection:
            Outbox().add(connection, self.create_event("scheduled"), self.topic, available_at=tomorrow)
        self.outbox.execute("UPDATE pillarbox_event SET recorded_at = recorded_at - INTERVAL '14' DAY")

    def make_scheduled_event_due(self) -> None:
        self.outbox.execute("UPDATE pillarbox_parked SET due_at = due_at - INTERVAL '1' DAY WHERE state = 'SCHEDULED'")

    # Commands, relays and consumers

    @property
    def inbox_option(self) -> list[str]:
        return [] if self.inbox is self.outbox else ["--inbox", self.inbox.url]

    def run(self, *arguments: str) -> Finished:
        """Run a `pillarbox` command. `consume` and `init` get the application, and the others the outbox's URL."""
        if arguments[0] not in ("consume", "init"):
            env = {"PILLARBOX_DATABASE": self.outbox.url, "PILLARBOX_BROKER": self.broker}
            return self._inline.run(*arguments, env=env)
        application = self._create_application()
        for service in self.services:
            self._create_consumer(application, service)
        self._inline.monkeypatch.setitem(sys.modules, "deployed", SimpleNamespace(pillarbox=application))
        return self._inline.run(*arguments, env={"PILLARBOX_APP": "deployed:pillarbox"})

    def publish(self) -> None:
        relay_for(self.outbox.url, self.broker).run(until_empty=True)

    def consume(self, *services: Service) -> None:
        """Run these consumers, or all, until nothing is due."""
        for service in services or self.services:
            result = self.run("consume", service.name, "--until-empty", "--timeout", "60")
            assert result.code == 0 or "new dead letter" in result.err, result.err

    def work(self, *services: Service) -> None:
        self.publish()
        self.consume(*services)

    @contextmanager
    def running(self, *services: Service) -> Iterator[None]:
        """Run these consumers, or all, for the duration of the block."""
        application = self._create_application()
        with ExitStack() as stack:
            for service in services or self.services:
                stack.enter_context(self._create_consumer(application, service).start(60))
            yield

    def wait_for_status(self, condition: Callable[[Any], object]) -> None:
        def read() -> Any:
            return self.run("status", "--json", *self.inbox_option).json

        wait_until(lambda: condition(read()), what=lambda: f"another status than {read()}", interval=0.2)

    def _create_application(self) -> Pillarbox:
        is_in_other_database = self.broker == "database" and self.inbox is not self.outbox
        broker = f"database+{self.outbox.url}" if is_in_other_database else self.broker
        return Pillarbox(self.inbox.engine, broker=broker)

    def _create_consumer(self, application: Pillarbox, service: Service) -> Consumer:
        consumer = application.consumer(
            service.name, sources=service.sources, failures=service.failures, start_at=service.start_at
        )
        for event_type in service.handles:
            consumer.on(event_type)(service.handle)
        for event_type in service.ignores:
            consumer.ignore(event_type)
        return consumer

    # The failures and the ledger

    def break_handler(self) -> None:
        self.stock.errors.update(retry=TimeoutError, dead=PermissionError)

    def fix_handler_and_replay(self) -> None:
        """Replay the dead letters. The retrying event must continue by itself."""
        self.stock.errors.clear()
        if "DEAD" in self.list_parked(self.stock):
            options = ["--consumer", self.stock.name, "--key", "dead", "--yes", *self.inbox_option]
            result = self.run("failures", "replay", *options)
            assert result.code == 0, result.err

    def list_parked(self, service: Service) -> list[str]:
        rows = self.inbox.execute(f"SELECT state FROM pillarbox_inbox_parked WHERE consumer = '{service.name}'")
        return sorted(state for (state,) in rows)

    def finish(self) -> None:
        """Let the application continue, until even the failed events and the scheduled event are done."""
        self.add_round()
        self.make_scheduled_event_due()
        self.fix_handler_and_replay()
        self.work()
        if self.list_parked(self.stock):  # The retry was not due yet.
            with self.running(self.stock):
                wait_until(lambda: not self.list_parked(self.stock), 30, "the parked events")

    def read_ledger(self, service: Service) -> NumbersByKey:
        applied = defaultdict(list)
        sql = f"SELECT event_key, number FROM ledger WHERE service = '{service.role}' ORDER BY id"
        for key, number in self.inbox.execute(sql):
            applied[key].append(number)
        return dict(applied)

    def assert_applied_once_in_order(self, *services: Service) -> None:
        for service in services or self.services:
            applied = self.read_ledger(service)
            assert applied == self.added, f"{service.role} applied {applied} instead of {self.added}"

    def assert_applied_once(self, *services: Service) -> None:
        """For a page which says that events can arrive after newer ones."""
        for service in services or self.services:
            applied = {key: sorted(numbers) for key, numbers in self.read_ledger(service).items()}
            assert applied == self.added, f"{service.role} applied {applied} instead of {self.added}"


def runs_on(*setups: str, in_ci: str | None = None) -> pytest.MarkDecorator:
    """Run a test with each broker. "mysql+kafka" replaces PostgreSQL. All setups but ``in_ci`` are long tests."""
    parameters = []
    for setup in setups:
        marks = [pytest.mark.services, pytest.mark.timeout(300)]
        marks += [pytest.mark.kafka] if "kafka" in setup else []
        marks += [] if setup == in_ci else [pytest.mark.long]
        parameters.append(pytest.param(setup, marks=marks))
    return pytest.mark.parametrize("workload", parameters, indirect=True)
