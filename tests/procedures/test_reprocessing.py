"""`pillarbox reprocess`. Each test deletes the period's rows of the ledger, and the command must restore them."""

import re
import shlex
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from threading import Event as Flag
from typing import Any

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from pillarbox import Event, FailurePolicy, Inbox, Outbox
from pillarbox.effects import SAME_KEY, Effects
from services.waiting import wait_until
from tests.support.brokers.retention import delete_stored_messages
from tests.support.cli.processes import Finished
from tests.support.docs.procedures import Page
from tests.support.docs.workload import KEYS, Workload, ledger, runs_on

ALWAYS = "2000-01-01"


def reprocess(workload: Workload, *options: str, since: str = ALWAYS) -> Finished:
    return workload.run("reprocess", workload.stock.name, "--since", since, "--yes", *workload.inbox_option, *options)


def handle_rounds(workload: Workload, rounds: int = 2) -> None:
    for _ in range(rounds):
        workload.add_round(rare=False)
    workload.work(workload.stock)


def undo_writes(workload: Workload, after_row: int = 0) -> None:
    workload.inbox.execute(f"DELETE FROM ledger WHERE service = 'stock' AND id > {after_row}")


def read_inbox(workload: Workload) -> list[list[Any]]:
    """Return the rows that decide what the consumer does next."""
    open_entries = "audit WHERE outcome = 'open' OR action = 'reprocess'"
    tables = ("event", "parked", "hold", open_entries)
    return [sorted(workload.inbox.execute(f"SELECT * FROM pillarbox_inbox_{table}")) for table in tables]


def prune_outbox(workload: Workload, condition: str = "1 = 1") -> None:
    workload.outbox.execute(*(f"DELETE FROM pillarbox_{table} WHERE {condition}" for table in ("receipt", "event")))


@pytest.mark.matrix("once")
@runs_on("kafka", "database", "mysql+database", "mysql+kafka", "rabbitmq", "nats", "redis", in_ci="kafka")
def test_the_period_runs_before_the_failed_the_buffered_and_the_unread_events(workload: Workload) -> None:
    stock = workload.stock
    workload.add_round(rare=False)
    workload.work(stock)
    ((last_good_row,),) = workload.inbox.execute("SELECT MAX(id) FROM ledger")
    workload.add_round(rare=False)
    workload.publish()  # These events are older than the period, but are handled in it.
    page = Page("reprocess", workload, NAME=stock.name, TIME=datetime.now(UTC).isoformat())
    handle_rounds(workload, 1)
    workload.break_handler()
    handle_rounds(workload)

    with workload.running(stock):
        page.run("pause")
        stock.errors.clear()
        page.says("Undo the handler's writes")
        undo_writes(workload, last_good_row)
        workload.add_round()
        workload.publish()

        result = page.run("reprocess", "--yes", "--json").json
        assert (result["events"], result["paused"]) == (2 * len(KEYS) + 2 * 3, True)
        assert result["read_from"] == ("outbox" if workload.broker.startswith("amqp") else "broker")

        workload.add_round()
        workload.publish()
        page.run("resume")
        wait_until(lambda: workload.read_ledger(stock).get("a") == workload.added["a"], 60, "the events of one key")

    assert workload.read_ledger(stock)["dead"] == [0, 1, 2]  # The dead letter still holds the events behind it.
    workload.finish()
    workload.assert_applied_once_in_order()


@runs_on("mysql+database", "kafka", in_ci="mysql+database")
def test_a_running_consumer_continues_by_itself(workload: Workload) -> None:
    stock = workload.stock
    handle_rounds(workload)
    undo_writes(workload)

    with workload.running(stock):
        result = reprocess(workload, "--by", "ann", "--reason", "wrong totals")
        assert (result.code, "Queued 10 events" in result.out, "paused" in result.out) == (0, True, False)
        workload.add_round()
        workload.publish()
        wait_until(lambda: workload.read_ledger(stock) == workload.added, 60, "the events in order")

    audit = "SELECT acted_by, reason, affected FROM pillarbox_inbox_audit WHERE action = 'reprocess'"
    assert workload.inbox.execute(audit) == [("ann", "wrong totals", 10)]


@pytest.mark.long
@pytest.mark.parametrize("workload", ["database", "nats", "redis"], indirect=True)
@pytest.mark.services
def test_the_broker_is_enough_after_the_outbox_was_pruned(workload: Workload) -> None:
    handle_rounds(workload, 22)  # This is more than one page of Redis.
    prune_outbox(workload)
    undo_writes(workload)

    assert reprocess(workload).code == 0

    workload.work(workload.stock)
    workload.assert_applied_once_in_order(workload.stock)


@runs_on("rabbitmq", in_ci="rabbitmq")
def test_the_outbox_gives_the_order_of_publication(workload: Workload) -> None:
    stock = workload.stock
    workload.inbox = workload.create_database().create_tables()
    workload.schedule_event()
    with workload.outbox.engine.begin() as connection:
        Outbox().add(connection, workload.create_event("scheduled"), workload.topic)
    handle_rounds(workload)
    workload.make_scheduled_event_due()
    workload.work(stock)
    ((first_id,),) = workload.outbox.execute("SELECT MIN(event_id) FROM pillarbox_event WHERE event_key = 'a'")
    assert workload.run("requeue", "--include-unapplied", first_id, "--yes").code == 0
    workload.work(stock)
    original = workload.read_ledger(stock)
    undo_writes(workload)

    assert reprocess(workload).code == 0

    workload.work(stock)
    assert workload.read_ledger(stock) == original
    assert (original["scheduled"], original["a"]) == ([1, 0], [0, 1])


@pytest.mark.long
@runs_on("database", in_ci="database")
def test_a_requeued_event_returns_to_its_place(workload: Workload) -> None:
    workload.add_round(rare=False)
    workload.publish()
    ((first_id,),) = workload.outbox.execute("SELECT event_id FROM pillarbox_event WHERE event_key = 'a'")
    handle_rounds(workload, 1)
    workload.outbox.execute("DELETE FROM pillarbox_broker_message WHERE message_key = '\"a\"' AND message_offset = 0")
    assert workload.run("requeue", "--include-unapplied", first_id, "--yes").code == 0
    workload.work(workload.stock)
    undo_writes(workload)

    assert reprocess(workload, "--json").json["read_from"] == "outbox"

    workload.work(workload.stock)
    workload.assert_applied_once_in_order(workload.stock)


@pytest.mark.long
@runs_on("database", "kafka", in_ci="database")
def test_nothing_changes_unless_one_place_has_all_events(workload: Workload) -> None:
    handle_rounds(workload)
    if workload.broker == "database":
        workload.outbox.execute("DELETE FROM pillarbox_broker_message WHERE message_offset = 0")
    else:
        delete_stored_messages(workload.broker, workload.topic)
    assert reprocess(workload, "--dry-run", "--json").json["read_from"] == "outbox"
    prune_outbox(workload, "id = 1")
    before = read_inbox(workload)

    refused = reprocess(workload)

    assert (refused.code, "PB-136" in refused.err, "The outbox: It lacks 1 of them" in refused.err) == (1, True, True)
    assert read_inbox(workload) == before


@pytest.mark.long
@runs_on("rabbitmq", in_ci="rabbitmq")
def test_the_advice_leads_from_the_consumers_own_database_to_a_resumed_consumer(workload: Workload) -> None:
    name = workload.stock.name
    workload.inbox = workload.create_database()
    assert workload.run("init", "--part", "inbox").code == 0
    ledger.create(workload.inbox.engine)
    handle_rounds(workload)
    paused = workload.run("pause", name, "--reason", "wrong totals", *workload.inbox_option)
    undo_writes(workload)

    refused = workload.run("reprocess", name, "--since", ALWAYS, "--yes", "--database", workload.inbox.url)
    assert (refused.code, "No database with an outbox was given" in refused.err) == (1, True)
    assert "--database URL" in refused.err
    assert "--broker" not in refused.err  # RabbitMQ keeps no handled message.

    status, resume = re.findall(r"`pillarbox ([^`]*)`", reprocess(workload).out)
    assert f"resume  pillarbox {resume}" in paused.out
    assert f"Consumer {name!r} is paused" in workload.run(*shlex.split(status)).out
    assert workload.run(*shlex.split(resume)).code == 0

    workload.work(workload.stock)
    workload.assert_applied_once_in_order(workload.stock)


@pytest.mark.long
@runs_on("database", in_ci="database")
def test_nothing_changes_if_the_source_of_an_event_is_unknown(workload: Workload) -> None:
    workload.stock.sources.append("copies")
    with workload.outbox.engine.begin() as connection:
        Outbox().add(connection, workload.create_event("a"), [workload.topic, "copies"])
    workload.work(workload.stock)

    refused = reprocess(workload)

    assert (refused.code, "may have come from 'copies' or from 'orders'" in refused.err) == (1, True)


@pytest.mark.long
@runs_on("database", in_ci="database")
def test_nothing_changes_while_a_handler_runs_or_a_claim_is_open(workload: Workload) -> None:
    stock, started, may_finish = workload.stock, Flag(), Flag()
    handle_rounds(workload)
    stock.add_follow_up = lambda *_: started.set() or may_finish.wait(60)
    workload.add_round(rare=False)
    workload.publish()

    with workload.running(stock):
        assert started.wait(60)
        refused = reprocess(workload, "--timeout", "0.1")
        may_finish.set()
        wait_until(lambda: workload.read_ledger(stock) == workload.added, 60, "the end of the command's pause")
    assert (refused.code, "may still run a handler" in refused.err) == (1, True)

    stock.errors["dead"] = PermissionError
    handle_rounds(workload, 1)
    workload.inbox.execute("UPDATE pillarbox_inbox_hold SET claim = 'other', due_at = now() + INTERVAL '1' HOUR")
    before = read_inbox(workload)
    assert "has not stored the results" in reprocess(workload).err
    assert read_inbox(workload) == before


@pytest.mark.long
@runs_on("database", in_ci="database")
def test_the_preview_lists_what_repeats_and_what_stays_out(workload: Workload) -> None:
    stock, effects, calls = workload.stock, Effects(workload.stock.name, workload.inbox.engine), []

    def invoice(session: Session, key: str, number: int) -> None:
        if key == "a" and Inbox(stock.name).once_by_key(session, f"invoice-{number}"):
            Outbox().add(session, Event({}, type="invoice.requested"), "invoices")
            event_id = session.scalar(text("SELECT event_id FROM pillarbox_event WHERE event_key = 'a'"))
            effects.call(event_id, "charge", calls.append, in_doubt=SAME_KEY)

    stock.add_follow_up = invoice
    stock.errors["dead"] = PermissionError
    handle_rounds(workload, 1)
    with workload.outbox.engine.begin() as connection:
        Outbox().add(connection, Event({"number": 0}, type="order.changed", aggregate=("user", 7)), workload.topic)
    workload.work(stock)
    assert workload.run("failures", "discard", "--all", "--reason", "spam", "--yes").code == 0
    assert workload.run("erase", "user", "7", "--reason", "asked", "--yes").code == 0
    stock.errors.clear()
    before = read_inbox(workload)

    unconfirmed = workload.run("reprocess", stock.name, "--since", "1h")
    preview = reprocess(workload, "--dry-run")

    assert (unconfirmed.code, preview.code, read_inbox(workload)) == (2, 0, before)
    for part in ("4 order.changed", "2 events that an operator", "1 invoice.requested", "(1 charge)"):
        assert part in preview.err

    undo_writes(workload)
    assert reprocess(workload).code == 0
    workload.work(stock)
    assert workload.read_ledger(stock) == {key: [0] for key in KEYS if key != "dead"}
    invoices = workload.outbox.execute("SELECT id FROM pillarbox_event WHERE event_type = 'invoice.requested'")
    assert (len(invoices), len(calls)) == (2, 1)


KILL_AFTER = """
import os, signal, sys
from pillarbox.cli import main
from pillarbox.ops.repair import reprocess

owner = reprocess.Reprocessing if sys.argv.pop(1) == "commit" else reprocess
name = "end_own_pause" if owner is reprocess.Reprocessing else "park_again"
original = getattr(owner, name)

def kill(*arguments, **options):
    if name == "park_again":
        original(*arguments)
    os.kill(os.getpid(), signal.SIGKILL)

setattr(owner, name, kill)
main()
"""


@pytest.mark.long
@runs_on("database", in_ci="database")
@pytest.mark.parametrize("after", ["parking", "commit"])
def test_a_killed_command_can_be_repeated(workload: Workload, after: str) -> None:
    handle_rounds(workload)
    undo_writes(workload)
    options = ["--since", ALWAYS, "--yes", "--database", workload.outbox.url, "--broker", workload.broker]
    command = [sys.executable, "-c", KILL_AFTER, after, "reprocess", workload.stock.name, *options]
    assert subprocess.run(command, timeout=60, check=False).returncode == -9

    repeated = reprocess(workload, "--json").json

    assert (repeated["events"], repeated["paused"]) == (10 if after == "parking" else 0, False)
    handle_rounds(workload, 1)
    workload.assert_applied_once_in_order(workload.stock)


def age_inbox_records(workload: Workload, days: int) -> None:
    workload.inbox.execute(f"UPDATE pillarbox_inbox_event SET applied_at = applied_at - INTERVAL '{days}' DAY")


@pytest.mark.matrix("once")
@runs_on("database", "mysql+database", in_ci="database")
@pytest.mark.parametrize("pruner", ["consumer", "command", "command for one"])
def test_a_period_whose_records_were_pruned_is_refused_in_the_preview(workload: Workload, pruner: str) -> None:
    stock = workload.stock
    handle_rounds(workload, 1)
    prune_outbox(workload)
    age_inbox_records(workload, 33)
    assert reprocess(workload, "--dry-run", since="45d").code == 0  # The records are old, but complete.

    if pruner == "consumer":
        workload.inbox.execute("DELETE FROM pillarbox_inbox_pruning")  # This makes its next scan due.
    else:
        selection = ["--consumer", stock.name] if pruner == "command for one" else []
        assert workload.run("prune", "--part", "inbox", *selection).code == 0
    handle_rounds(workload, 1)
    assert len(workload.inbox.execute("SELECT 1 FROM pillarbox_inbox_event")) == len(KEYS)

    refused = reprocess(workload, "--dry-run", since="45d")
    refused.assert_stderr("PB-136", "pruned")
    (earliest,) = re.findall(r"--since\s+(\S+)", refused.err)
    assert timedelta(days=28) < datetime.now(UTC) - datetime.fromisoformat(f"{earliest}Z") < timedelta(days=30)
    assert reprocess(workload, "--json", since=earliest).json["events"] == len(KEYS)

    workload.work(workload.mail)  # Only a command for all consumers may have pruned this one.
    other = workload.run("reprocess", workload.mail.name, "--since", "45d", "--dry-run")
    assert ("PB-136" in other.err) == (pruner == "command")


@pytest.mark.long
@runs_on("database", "mysql+database", in_ci="database")
def test_a_renamed_consumer_lacks_the_records_that_were_pruned_under_its_old_name(workload: Workload) -> None:
    stock, old_name = workload.stock, workload.stock.name
    handle_rounds(workload, 1)
    age_inbox_records(workload, 1_003)
    assert workload.run("prune", "--part", "inbox", "--consumer", old_name, "--force", "--keep", "1000d").code == 0
    handle_rounds(workload, 1)

    stock.name = f"{old_name}-renamed"
    Page("rename-consumer", workload, OLD=old_name, NEW=stock.name).run("move-handlers")
    workload.work(stock)

    reprocess(workload, "--dry-run", since="1005d").assert_stderr("PB-136", "pruned")
    assert reprocess(workload, "--dry-run", "--json", since="998d").json["events"] == len(KEYS)


def add_user_event(workload: Workload, user: str) -> None:
    numbers = workload.added.setdefault(user, [])
    numbers.append(len(numbers))
    event = Event({"number": numbers[-1]}, type="order.changed", key=user, aggregate=("user", user))
    with workload.outbox.engine.begin() as connection:
        Outbox().add(connection, event, workload.topic)


@runs_on("redis", "kafka", in_ci="redis")
@pytest.mark.parametrize("has_own_inbox", [False, True], ids=["one database", "two databases"])
def test_an_erased_aggregates_pruned_events_do_not_run(workload: Workload, has_own_inbox: bool) -> None:
    stock = workload.stock
    if has_own_inbox:
        workload.inbox = workload.create_database().create_tables()
    add_user_event(workload, "ann")
    add_user_event(workload, "bob")
    workload.work(stock)
    prune_outbox(workload)
    assert workload.run("erase", "user", "ann", "--yes", *workload.inbox_option).code == 0
    add_user_event(workload, "ann")  # An event after the erasure, such as user.deleted, must still run.
    workload.work(stock)
    prune_outbox(workload)
    undo_writes(workload)

    result = workload.run("reprocess", stock.name, "--since", "1h", "--yes", "--database", workload.inbox.url)

    assert (result.code, "1 event of erased aggregates" in result.err) == (0, True)
    workload.work(stock)
    assert workload.read_ledger(stock) == {"ann": [1], "bob": [0]}


@runs_on("redis", in_ci="redis")
def test_the_erasure_of_another_services_namesake_leaves_out_no_event(workload: Workload) -> None:
    add_user_event(workload, "7")
    workload.work(workload.stock)
    shop = workload.create_database().create_tables()
    assert workload.run("erase", "user", "7", "--yes", "--database", shop.url, "--inbox", workload.inbox.url).code == 0

    assert reprocess(workload, "--json").json["events"] == 1


@pytest.mark.long
@runs_on("database", in_ci="database")
@pytest.mark.parametrize(("setting", "limit"), [("max_parked", 5), ("max_parked_bytes", 1000), ("max_parked", 6)])
def test_the_preview_warns_if_the_consumer_would_reach_its_limit(workload: Workload, setting: str, limit: int) -> None:
    workload.stock.failures = FailurePolicy(**{setting: limit})
    handle_rounds(workload, 1)

    preview = reprocess(workload, "--dry-run")

    assert (preview.code, "Discard nothing" in " ".join(preview.err.split())) == (0, limit != 6)
