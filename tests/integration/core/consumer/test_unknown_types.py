"""A consumer drops the event types that it ignores, and waits for those that a deployment may add."""

from __future__ import annotations

import ast
import logging
import re
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import make_dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import insert, update
from sqlalchemy.orm import Session

from pillarbox import Consumer, Event, Pillarbox, Received, RetryPolicy, event_type
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.core.consumer.threads.heartbeat import send_heartbeats
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox.db.schema import inbox_consumer, inbox_event_type, inbox_hold
from pillarbox.errors import UnknownEventTypeError
from pillarbox.events.message import Message
from pillarbox.ops.status.monitor import Monitor
from pillarbox.support.text.commands import adapt_commands
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, write_effect
from services.access import unique
from services.waiting import wait_until
from tests.support.brokers.database import DatabaseUnderTest
from tests.support.consumer.commands import run_command
from tests.support.deadlines import FOREVER

YESTERDAY = datetime.now(UTC) - timedelta(days=1)


@pytest.fixture
def harness(database_url: str, tmp_path: Path) -> Iterator[ConsumerHarness]:
    install(database_url, ["inbox"])
    engine = consumer_engine(database_url)
    with closing(DatabaseUnderTest(f"sqlite:///{tmp_path / 'broker.db'}")) as broker:
        yield ConsumerHarness(broker, engine)
    engine.dispose()


@pytest.fixture
def paid() -> str:
    return unique("paid")


def record(event: Received[Thing], session: Session) -> None:
    write_effect(session, event.id, str(event.payload.n))


def make_release_that_handles(harness: ConsumerHarness, name: str) -> Consumer:
    consumer = harness.recording_consumer("stock")
    consumer.on(name)(record)
    return consumer


def consume(harness: ConsumerHarness, *messages: Message, ignore: Sequence[type | str] = ()) -> list[str]:
    """Run a release without the handler until it has acknowledged the messages. Return the parked events' states."""
    consumer = harness.recording_consumer("stock")
    if ignore:
        consumer.ignore(*ignore)
    harness.send(*messages)
    with consumer.start():
        wait_until(lambda: consumer.stats.acknowledged == len(messages), 30, lambda: str(consumer.health()))
    return sorted(row.state for row in harness.parked(consumer))


def age_heartbeats(harness: ConsumerHarness) -> None:
    """Make the stopped processes too old to count."""
    with harness.database.begin() as connection:
        connection.execute(update(inbox_consumer).values(seen_at=YESTERDAY))


@pytest.mark.matrix("each_case_and_database")
def test_an_event_without_a_handler_waits_in_order_whoever_has_sent_it(harness: ConsumerHarness, paid: str) -> None:
    assert consume(harness, harness.message(1, event_type=paid), harness.message(2)) == ["HELD", "RETRY"]
    assert f"consumer.ignore({paid!r})" in run_command(harness, "status")

    with make_release_that_handles(harness, paid).start():
        wait_until(lambda: harness.notes() == ["1", "2"])


def test_a_type_that_the_previous_release_has_dropped_now_waits(harness: ConsumerHarness, paid: str) -> None:
    name = harness.recording_consumer("stock").name
    with harness.database.begin() as connection:
        connection.execute(insert(inbox_event_type).values(consumer=name, event_type=paid, had_handler=False))

    assert consume(harness, harness.message(1, event_type=paid)) == ["RETRY"]


def test_drop_keeps_a_type_that_has_had_a_handler(harness: ConsumerHarness, paid: str) -> None:
    make_release_that_handles(harness, paid).start().stop()
    age_heartbeats(harness)
    consumer = harness.recording_consumer("stock", on_unknown_type="drop")
    harness.send(harness.message(1, event_type=paid))

    with consumer.start():
        wait_until(lambda: consumer.stats.acknowledged == 1)

    assert [row.state for row in harness.parked(consumer)] == ["RETRY"]


def test_drop_keeps_an_unknown_task(harness: ConsumerHarness) -> None:
    runtime = runtime_of(harness.recording_consumer("tasks", on_unknown_type="drop"))
    runtime.handlers.has_task = lambda _: False

    with harness.database.connect() as connection:
        assert not runtime.unknown_types.can_finish(connection, "shop.tasks.new", [harness.source])


def test_a_dropped_type_is_counted_logged_once_and_shown(
    harness: ConsumerHarness, paid: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeats, "INTERVAL_SECONDS", 0.2)
    consumer = harness.recording_consumer(max_parked=1, on_unknown_type="drop")
    harness.send(*(harness.message(n, event_type=paid) for n in range(300)), harness.message())
    with caplog.at_level(logging.INFO, "pillarbox.consumer"), consumer.start():
        wait_until(lambda: consumer.stats.applied == 1)
        wait_until(lambda: f"dropped without a handler: {paid} (300)" in run_command(harness, "status"))
    assert [record.levelname for record in caplog.records if paid in record.getMessage()] == ["WARNING"]
    assert not harness.parked(consumer)


def test_a_release_that_does_not_import_a_handler_keeps_its_new_events_and_its_retries(
    harness: ConsumerHarness, paid: str
) -> None:
    event_type(paid)(make_dataclass("Paid", ["n"]))
    first = harness.consumer("stock", retry=RetryPolicy(base=FOREVER, cap=FOREVER))

    @first.on(paid)
    def fail(event: Received[Thing], session: Session) -> None:
        raise ConnectionError

    harness.send(harness.message(1, event_type=paid, key="retry"))
    with first.start():
        wait_until(lambda: first.stats.acknowledged == 1)
    age_heartbeats(harness)
    with harness.database.begin() as connection:
        connection.execute(update(inbox_hold).values(due_at=YESTERDAY))
    broken = harness.recording_consumer("stock")
    harness.send(harness.message(2, event_type=paid))
    with broken.start():
        wait_until(lambda: broken.stats.acknowledged == 1)
        wait_until(lambda: all(row.cause == "no-handler" for row in harness.parked(broken)))
    assert len(harness.parked(broken)) == 2
    with make_release_that_handles(harness, paid).start():
        wait_until(lambda: sorted(harness.notes()) == ["1", "2"])


@pytest.mark.matrix("once")
@pytest.mark.parametrize("listed_by", ["class", "name", "pattern", "policy"])
def test_a_restart_with_ignore_discards_the_waiting_events_and_releases_their_keys(
    harness: ConsumerHarness, paid: str, listed_by: str
) -> None:
    assert consume(harness, harness.message(1, event_type=paid), harness.message(2)) == ["HELD", "RETRY"]
    listed: dict[str, Any] = {"class": event_type(paid)(make_dataclass("Paid", ["n"])), "name": paid, "pattern": "*"}
    if listed_by == "policy":
        consumer = harness.recording_consumer("stock", on_unknown_type="drop")
    else:
        consumer = harness.recording_consumer("stock")
        consumer.ignore(listed[listed_by])
    with consumer.start():
        wait_until(lambda: harness.notes() == ["2"] and not harness.parked(consumer))
    assert consumer.stats.unhandled == 1


def test_a_type_waits_if_only_other_types_are_ignored(harness: ConsumerHarness, paid: str) -> None:
    assert consume(harness, harness.message(1, event_type=paid), ignore=["invoice.*", paid[:-1]]) == ["RETRY"]


@pytest.mark.matrix("once")
@pytest.mark.parametrize(
    ("is_listed_exactly", "is_recent", "states"),
    [(True, True, ["HELD", "RETRY"]), (False, False, ["HELD", "RETRY"]), (True, False, [])],
    ids=["another process has the handler", "a pattern does not match", "the handler was removed"],
)
def test_a_type_that_was_handled_is_dropped_only_if_it_is_listed_exactly_and_no_process_handles_it(
    harness: ConsumerHarness, paid: str, is_listed_exactly: bool, is_recent: bool, states: list[str]
) -> None:
    make_release_that_handles(harness, paid).start().stop()
    if not is_recent:
        age_heartbeats(harness)
    ignored = [paid if is_listed_exactly else "*"]
    assert consume(harness, harness.message(1, event_type=paid), harness.message(2), ignore=ignored) == states
    consumer = harness.recording_consumer("stock")
    consumer.ignore(*ignored)
    with harness.database.connect() as connection:  # A process must not claim an event that it would park again.
        assert runtime_of(consumer).unknown_types.can_finish(connection, paid, [harness.source]) == (not states)


@pytest.mark.matrix("once")
@pytest.mark.parametrize(("fix", "notes"), [("handler", ["1", "2", "3", "4"]), ("ignore", ["2", "4"])])
def test_a_replay_after_a_late_fix_keeps_the_order_of_the_key(
    harness: ConsumerHarness, paid: str, fix: str, notes: list[str]
) -> None:
    broken = harness.recording_consumer("stock", unknown_type_wait=0)
    for n in (1, 3):
        harness.send(harness.message(n, event_type=paid), harness.message(n + 1))
    with broken.start() as running:
        harness.wait_until_finished(running, broken, 4)
    error = harness.dead_letters(broken)[0].error

    fixed = harness.recording_consumer("stock")
    if fix == "handler":
        fixed.on(paid)(record)
    else:
        fixed.ignore(paid)
    with fixed.start():
        dead_letters = Pillarbox(harness.database, broker="database").dead_letters()
        dead_letters.replay(dead_letters.list(), by="ann", reason="fixed")
        wait_until(lambda: not harness.parked(fixed))
    assert harness.notes() == notes
    assert "replay the dead letters" in error


def test_dead_letters_of_unknown_types_log_one_line_for_each_type(
    harness: ConsumerHarness, caplog: pytest.LogCaptureFixture
) -> None:
    consumer = harness.recording_consumer(unknown_type_wait=0, keep_order=False)
    harness.send(*(harness.message(n, event_type=f"new.type{n % 2}") for n in range(20)))
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 20)

    assert len(harness.dead_letters(consumer)) == 20
    assert [sum(f"new.type{n}" in message for message in caplog.messages) for n in range(2)] == [1, 1]


@pytest.mark.parametrize(
    ("unknown", "needed"),
    [
        ("https://partner.example/events/invoice.sent", "https://partner.example/events/invoice.paid"),
        ("order.*", "order.refunded"),
        ("\"?a=b' , print(42))#", "order.refunded"),
        ("two  `pillarbox status` [spaces]*", "two `pillarbox status` [spaces]*"),
    ],
)
def test_each_suggested_ignore_line_matches_only_its_type(
    harness: ConsumerHarness, caplog: pytest.LogCaptureFixture, unknown: str, needed: str
) -> None:
    consume(harness, harness.message(1, event_type=unknown))
    finding = next(each for each in Monitor(harness.database).status().findings if each.cause == "consumer-retries")

    for text in (*finding.evidence, adapt_commands(finding.advice), caplog.text):
        line = re.findall(r"(consumer\.ignore\(.+\))(?:\. That|` discards)", text)[0]
        consumer = harness.recording_consumer("stock")
        consumer.ignore(*map(ast.literal_eval, ast.parse(line, mode="eval").body.args))

        handlers = runtime_of(consumer).handlers
        assert handlers.ignores(unknown, had_handler=False)
        assert handlers.ignores(unknown, had_handler=True)
        assert not handlers.ignores(needed, had_handler=False)


def test_a_dead_letter_holds_no_key_without_keep_order(harness: ConsumerHarness, paid: str) -> None:
    consumer = harness.recording_consumer(unknown_type_wait=0, keep_order=False)
    harness.send(harness.message(1, event_type=paid), harness.message(2))
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 2)
    assert (len(harness.dead_letters(consumer)), harness.notes()) == (1, ["2"])


def test_a_restart_does_not_begin_the_wait_again(harness: ConsumerHarness, paid: str) -> None:
    assert consume(harness, harness.message(1, event_type=paid)._replace(key="other")) == ["RETRY"]
    with harness.database.begin() as connection:
        is_missing = inbox_event_type.c.missing_since.is_not(None)
        connection.execute(update(inbox_event_type).where(is_missing).values(missing_since=YESTERDAY))
    assert consume(harness, harness.message(2, event_type=paid)) == ["DEAD", "RETRY"]


def test_an_ignored_task_waits_while_a_process_runs_that_may_still_have_it(harness: ConsumerHarness) -> None:
    old, new = (runtime_of(harness.recording_consumer("tasks")) for _ in range(2))
    new.handlers.has_task, new.handlers.ignored = lambda _: False, ("shop.tasks.old",)

    def would_drop() -> bool:
        with harness.database.connect() as connection:
            return new.unknown_types.can_finish(connection, "shop.tasks.old", [harness.source])

    with send_heartbeats(new):
        with send_heartbeats(old):
            assert not would_drop()
            old.stop_flag.set()
        wait_until(would_drop)


def test_a_running_process_stops_ignoring_once_a_handler_is_deployed(harness: ConsumerHarness, paid: str) -> None:
    old = harness.recording_consumer("stock")
    old.ignore("*")
    with old.start():
        harness.send(harness.message(1, event_type=paid))
        wait_until(lambda: old.stats.acknowledged == 1)
        make_release_that_handles(harness, paid).start().stop()
        harness.send(harness.message(2, event_type=paid))
        wait_until(lambda: old.stats.acknowledged == 2)
    assert [row.state for row in harness.parked(old)] == ["RETRY"]


def test_deliver_to_raises_for_an_event_that_would_wait(sqlite_url: str, paid: str, pillarbox_outbox: Any) -> None:
    engine = consumer_engine(sqlite_url)
    pillarbox = Pillarbox(engine, broker="kafka://kafka")
    pillarbox.install()
    stock = pillarbox.consumer("stock", sources=["orders"])
    stock.on("thing.happened")(record)
    with engine.begin() as connection:
        pillarbox.add(connection, Event({}, type=paid), to="orders")
    with pytest.raises(UnknownEventTypeError, match=rf"Deploy the handler.*consumer\.ignore\('{paid}'\).*discards"):
        pillarbox_outbox.deliver_to(stock)
    stock.ignore(paid)
    assert pillarbox_outbox.deliver_to(stock).unhandled == 1
    engine.dispose()


def test_an_ignored_type_waits_for_the_next_run_of_a_scheduled_process(harness: ConsumerHarness, paid: str) -> None:
    scheduled = make_release_that_handles(harness, paid)
    runtime_of(scheduled).interval = 600
    scheduled.start().stop()
    with harness.database.begin() as connection:
        connection.execute(update(inbox_consumer).values(seen_at=datetime.now(UTC) - timedelta(minutes=5)))
    assert consume(harness, harness.message(1, event_type=paid), ignore=[paid]) == ["RETRY"]


def test_a_crashed_consumer_stops_reporting_its_handlers(harness: ConsumerHarness) -> None:
    stock, mail, audit = (runtime_of(harness.recording_consumer(name)) for name in ("stock", "mail", "audit"))
    with send_heartbeats(mail):  # This keeps the shared thread running.
        with send_heartbeats(stock):
            pass  # A run that ends without a stop request has crashed.
        age_heartbeats(harness)
        with send_heartbeats(audit), harness.database.connect() as connection:
            assert heartbeats.read(connection, consumer=stock.name)[0].age > 3_600
