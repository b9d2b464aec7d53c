"""Procedures that publish or process events again."""

import json
import re
from datetime import UTC, datetime
from pathlib import Path

import pytest

from pillarbox import Outbox, install
from pillarbox.ops.status import subscriptions
from tests.support.brokers.retention import delete_stored_messages
from tests.support.cli.processes import Finished
from tests.support.docs.broker_tools import open_channel
from tests.support.docs.procedures import Page
from tests.support.docs.workload import COMMON, RARE, Workload, ledger, runs_on


def expire_messages(workload: Workload) -> None:
    if workload.broker == "database":
        workload.outbox.execute("DELETE FROM pillarbox_broker_message")
    else:
        delete_stored_messages(workload.broker, workload.topic)


@runs_on("database", "kafka")
def test_a_late_handler_gets_the_events_that_were_dropped(workload: Workload) -> None:
    stock = workload.stock
    stock.handles, stock.ignores = (COMMON,), (RARE,)
    workload.start()
    workload.add_round()
    workload.work(stock)

    page = Page("new-consumer", workload, NAME=stock.name)
    page.says("Start the consumer with its new handlers")
    stock.handles, stock.ignores = (COMMON, RARE), ()
    with workload.running(stock):
        page.reconcile_and_requeue()

    workload.finish()
    workload.assert_applied_once(stock)
    workload.assert_applied_once_in_order(workload.mail)


@pytest.mark.long
@runs_on("rabbitmq", "kafka", "database", in_ci="rabbitmq")
def test_requeue_names_the_consumers_that_would_handle_the_events_and_asks(workload: Workload) -> None:
    stock, mail = workload.stock, workload.mail
    workload.inbox = workload.create_database().create_tables()
    workload.add_round()
    workload.work(stock)
    if workload.broker.startswith("amqp"):  # `init` has already created this queue.
        with open_channel(workload.broker) as channel:
            channel.queue_purge(f"{mail.name}.{workload.topic}")
    mail.start_at, mail.handles, mail.ignores = "latest", (COMMON,), (RARE,)
    workload.consume(mail)
    workload.add_round(rare=False)
    workload.work()
    workload.inbox.execute(f"DELETE FROM pillarbox_inbox_event WHERE consumer = '{stock.name}'")
    Page("consumer-missed-events", workload, NAME=stock.name).run("reconcile", *workload.inbox_option, code=1)

    requeue = ["requeue", "--include-unapplied", "--file", "missed.jsonl"]
    asked, dry_run = (workload.run(*requeue, *workload.inbox_option, *more) for more in ([], ["--dry-run"]))
    assert (asked.code, dry_run.code) == (2, 0)
    for result in (asked, dry_run):
        assert f"{stock.name}: gets 11 events; 11 without an inbox record\n" in result.err
        assert f"{mail.name}: gets 11 events; 6 without an inbox record, of which 1 without a handler" in result.err
        assert "There may be other subscribers" in result.err
    unchecked = workload.run(*requeue, "--dry-run").err
    assert re.search(rf"{mail.name}\S*: gets 11 events; not checked", unchecked), unchecked
    assert workload.outbox.execute("SELECT id FROM pillarbox_repair") == []

    unreachable = ["--inbox", "postgresql://nobody@127.0.0.1:1/inbox"]
    confirmed = workload.run(*requeue, *unreachable, "--yes", "--json")
    assert (confirmed.json["requeued"], "PB-004" in confirmed.err) == (11, True)
    assert {consumer["unrecorded"] for consumer in confirmed.json["consumers"]} == {None}


@pytest.mark.long
@runs_on("rabbitmq", "mysql+database", in_ci="rabbitmq")
@pytest.mark.parametrize("remedy", ["handler", pytest.param("ignore", marks=pytest.mark.long)])
def test_another_services_new_type_waits_until_it_is_handled_or_ignored(workload: Workload, remedy: str) -> None:
    stock = workload.stock
    workload.inbox = workload.create_database().create_tables()
    stock.handles = (COMMON,)

    def list_advice() -> list[str]:
        findings = workload.run("status", "--json", "--database", workload.inbox.url).json["findings"]
        return [finding["advice"] for finding in findings if finding["cause"] == "consumer-retries"]

    workload.add_round()
    workload.work(workload.mail)
    log = workload.run("consume", stock.name, "--until-empty").err
    assert f"consumer.ignore({RARE!r})" in log
    (advice,) = list_advice()
    assert f"`consumer.ignore({RARE!r})`" in advice

    workload.add_round()
    workload.work()
    if remedy == "ignore":
        stock.ignores = (RARE,)
    else:
        stock.handles = (COMMON, RARE)
    workload.consume(stock)

    if remedy == "handler":
        workload.assert_applied_once(stock)
    assert (list_advice(), workload.list_parked(stock)) == ([], [])


@runs_on("database", "kafka")
@pytest.mark.parametrize("runbook", ["new-consumer", "consumer-missed-events"])
def test_one_consumer_gets_an_event_that_another_must_still_skip(
    workload: Workload, runbook: str, tmp_path: Path
) -> None:
    stock, mail = workload.stock, workload.mail
    for service in (stock, mail):
        service.handles, service.ignores = (COMMON,), (RARE,)
    workload.start()
    workload.work()
    skipped_number = workload.added["a"][-1]
    mail.handles, mail.ignores = (COMMON, RARE), ()
    deployed_at = datetime.now(UTC)
    workload.add_round()
    workload.work()

    page = Page(runbook, workload, NAME=stock.name)
    stock.handles, stock.ignores = (COMMON, RARE), ()
    with workload.running(stock):
        page.run("reconcile", code=1)
        page.says("Check the file with `pillarbox runbook requeue`")
        check = Page("requeue", workload, FILE="missed.jsonl")
        assert f"{mail.name}: gets 2 events; 1 without an inbox record" in check.run("requeue").err
        check.says("`if event.id in SKIPPED_IDS: return`")
        for line in map(json.loads, (tmp_path / "missed.jsonl").read_text().splitlines()):
            if line["sent_at"] and datetime.fromisoformat(line["sent_at"]) < deployed_at:
                mail.skipped_ids.add(line["event_id"])
        page.run("requeue")

    workload.finish()
    workload.assert_applied_once(stock)
    workload.added["a"].remove(skipped_number)
    workload.assert_applied_once_in_order(mail)


@runs_on("kafka", "rabbitmq")
def test_a_new_consumer_gets_the_events_that_the_broker_has_deleted(workload: Workload) -> None:
    workload.start()
    workload.make_scheduled_event_due()
    workload.work()
    if workload.broker.startswith("kafka"):
        expire_messages(workload)
    workload.add_round(rare=False)
    billing = workload.add_service("billing")

    page = Page("new-consumer", workload, NAME=billing.name)
    page.says("Start the consumer")
    workload.work(billing)
    page.reconcile_and_requeue()

    workload.finish()
    workload.assert_applied_once(billing)
    workload.assert_applied_once_in_order(workload.stock, workload.mail)


@runs_on("kafka", "rabbitmq")
def test_a_consumer_gets_the_events_that_were_deleted_while_it_was_down(workload: Workload) -> None:
    workload.start()
    workload.make_scheduled_event_due()
    workload.work(workload.stock)
    if workload.broker.startswith("kafka"):
        expire_messages(workload)
    else:
        with open_channel(workload.broker) as channel:
            channel.queue_purge(f"{workload.mail.name}.{workload.topic}")
    workload.add_round(rare=False)
    workload.work(workload.mail)

    Page("consumer-missed-events", workload, NAME=workload.mail.name).reconcile_and_requeue()

    workload.finish()
    workload.assert_applied_once(workload.mail)
    workload.assert_applied_once_in_order(workload.stock)


@pytest.mark.long
@runs_on("kafka", "nats", "redis", "database", in_ci="kafka")
def test_a_service_without_an_outbox_reports_deleted_events_until_they_are_recovered(workload: Workload) -> None:
    mail, inbox = workload.mail, workload.create_database()
    install(inbox.engine, ["inbox"])
    ledger.create(inbox.engine)
    workload.inbox, own_database = inbox, ["--database", inbox.url]

    def list_gaps(*options: str) -> list[str]:
        findings = workload.run("status", "--json", *options).json["findings"]
        return [finding["title"] for finding in findings if "may have missed" in finding["title"]]

    workload.add_round()
    workload.work(mail)
    workload.add_round()
    workload.publish()
    expire_messages(workload)
    workload.add_round()
    workload.work(mail)
    assert workload.read_ledger(mail)["b"] == [0, 2]
    expected = [f"Consumer {mail.name!r} may have missed events of {workload.topic!r}"]
    assert list_gaps(*own_database) == list_gaps(*workload.inbox_option) == expected

    page = Page("consumer-missed-events", workload, NAME=mail.name)
    page.reconcile_and_requeue()
    workload.work(mail)
    assert list_gaps(*own_database) == expected
    page.run("ack", *own_database)
    assert list_gaps(*own_database) == list_gaps(*workload.inbox_option) == []
    workload.assert_applied_once(mail)


@runs_on("database", "kafka")
def test_a_consumer_gets_the_events_that_another_environment_took(workload: Workload) -> None:
    workload.start()
    workload.make_scheduled_event_due()
    workload.inbox = workload.create_database().create_tables()
    workload.work(workload.mail)

    page = Page("consumer-shared", workload, NAME=workload.mail.name)
    page.says("Stop it")
    workload.inbox = workload.outbox
    page.reconcile_and_requeue()

    workload.finish()
    workload.assert_applied_once(workload.mail)
    workload.assert_applied_once_in_order(workload.stock)


@pytest.mark.matrix("once")
@runs_on("database", "kafka", "rabbitmq", in_ci="database")
def test_requeue_refuses_while_unread_messages_would_overtake_its_events(
    workload: Workload, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscriptions, "CACHE_SECONDS", 0)  # These commands share a process.
    stock = workload.stock
    workload.add_round(rare=False)
    workload.work()
    workload.inbox.execute(f"DELETE FROM pillarbox_inbox_event WHERE consumer = '{stock.name}'")
    Page("consumer-missed-events", workload, NAME=stock.name).run("reconcile", code=1)
    ((first_id,),) = workload.outbox.execute("SELECT event_id FROM pillarbox_event WHERE event_key = 'a'")

    def publish_and_requeue(key: str, *options: str) -> Finished:
        with workload.outbox.engine.begin() as connection:
            Outbox().add(connection, workload.create_event(key), workload.topic)
        workload.publish()
        return workload.run("requeue", "--include-unapplied", "--yes", *options)

    assert publish_and_requeue("other", "--file", "missed.jsonl", "--dry-run").code == 0
    for selection in (["--file", "missed.jsonl"], [first_id]):
        refused = publish_and_requeue("a", *selection)
        assert refused.code == 1
        assert f"[PB-136] '{stock.name}' has unread messages, which would overtake 1 event " in refused.err
    assert workload.outbox.execute("SELECT id FROM pillarbox_repair") == []

    workload.consume(stock)  # `mail` still has a backlog, but lacks none of the requeued events.
    assert workload.run("requeue", "--include-unapplied", "--yes", "--file", "missed.jsonl").code == 0


@runs_on("database", "kafka")
def test_orphans_are_published(workload: Workload) -> None:
    workload.start()
    workload.outbox.execute(*(f"DELETE FROM pillarbox_{table}" for table in ("ready", "parked", "receipt")))

    page = Page("orphans", workload)
    page.run("requeue --dry-run")
    page.says("would be published at once")
    page.run("requeue")
    workload.work(workload.stock)
    assert "scheduled" in workload.read_ledger(workload.stock)

    workload.finish()
    workload.assert_applied_once()


@runs_on("database")
def test_an_orphan_whose_id_is_left_out_is_not_published(workload: Workload) -> None:
    workload.start()
    workload.outbox.execute(*(f"DELETE FROM pillarbox_{table}" for table in ("ready", "parked")))
    _scheduled, *others = workload.outbox.execute("SELECT event_id FROM pillarbox_event ORDER BY id")

    page = Page("orphans", workload)
    page.says("pass only the other events' IDs")
    page.run("requeue", *(str(event_id) for (event_id,) in others))

    workload.finish()
    del workload.added["scheduled"]
    workload.assert_applied_once_in_order()


@pytest.mark.parametrize("runbook", ["consumer-dead-letters", "consumer-held-keys"])
@runs_on("database", "kafka")
def test_held_events_follow_a_replayed_dead_letter(workload: Workload, runbook: str) -> None:
    workload.start()

    page = Page(runbook, workload, NAME=workload.stock.name)
    assert "PermissionError" in page.run("failures list").out
    page.says("Fix the handler")
    workload.stock.errors.clear()
    page.run("failures replay", "--yes")
    workload.work(workload.stock)
    assert workload.list_parked(workload.stock) == []

    workload.finish()
    workload.assert_applied_once_in_order()


@pytest.mark.parametrize("remedy", ["handler", "ignore"])
@runs_on("database", "kafka")
def test_dead_letters_without_a_handler_are_replayed_in_order(workload: Workload, remedy: str) -> None:
    stock = workload.stock
    stock.handles, stock.failures = (COMMON,), stock.failures.model_copy(update={"unknown_type_wait": 0})
    workload.start()
    workload.add_round()
    workload.work(stock)

    page = Page("consumer-dead-letters", workload, NAME=stock.name)
    assert "PB-048" in page.run("failures list", "--json").out
    page.says("deploy the missing handler or `ignore` the type. Then replay")
    stock.handles, stock.ignores = ((COMMON, RARE), ()) if remedy == "handler" else ((COMMON,), (RARE,))
    workload.consume(stock)
    page.run("failures replay", "--yes")

    workload.finish()
    workload.assert_applied_once_in_order(workload.mail)
    if remedy == "ignore":
        workload.added["a"] = [0, 1, 2, 3, 5, 7]  # The others have the rare type.
    workload.assert_applied_once_in_order(stock)
