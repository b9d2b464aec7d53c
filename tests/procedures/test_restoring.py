"""Procedures that start from a backup. The backups are made with pg_dump."""

from copy import deepcopy

import pytest

from tests.support.docs.broker_tools import rewind_group
from tests.support.docs.procedures import Page
from tests.support.docs.workload import COMMON, RARE, Service, Workload, runs_on


def recover_inbox(workload: Workload, service: Service, *, has_waiting_messages: bool) -> None:
    page = Page("restore", workload, NAME=service.name)
    page.says("rewind the consumer")
    if has_waiting_messages and workload.broker == "database":
        workload.outbox.execute(page.read_command("UPDATE"))
    elif has_waiting_messages:
        page.says("Kafka: reset the group's offsets")
        rewind_group(workload.broker, service.name, workload.topic)
    page.run("consume")
    page.run("reconcile", *workload.inbox_option, code=1)  # `stock` has a dead letter in any case.
    page.run("requeue", code=1 if has_waiting_messages else 0)  # A rewind leaves nothing to requeue.


@runs_on("database", "kafka")
def test_a_restored_inbox_gets_all_types_again_in_order(workload: Workload) -> None:
    """The backup has no rare event, and is older than the handlers for that type."""
    workload.inbox = workload.create_database().create_tables()
    workload.stock.handles = workload.mail.handles = (COMMON,)
    workload.start()
    backup = workload.inbox.back_up()
    workload.stock.handles = workload.mail.handles = (COMMON, RARE)
    workload.make_scheduled_event_due()
    workload.work()
    workload.add_round()

    workload.inbox.restore(backup)
    for service in workload.services:
        recover_inbox(workload, service, has_waiting_messages=False)

    workload.finish()
    workload.assert_applied_once_in_order()
    assert workload.run("reconcile", "--since", "2000-01-01", "--grace", "0", *workload.inbox_option).code == 0


@runs_on("database", "kafka")
def test_waiting_messages_do_not_overtake_the_events_that_a_restored_inbox_lacks(workload: Workload) -> None:
    workload.inbox = workload.create_database().create_tables()
    workload.start()
    backup = workload.inbox.back_up()
    workload.work(workload.stock)
    workload.add_round()
    workload.publish()

    workload.inbox.restore(backup)
    recover_inbox(workload, workload.stock, has_waiting_messages=True)

    workload.finish()
    workload.assert_applied_once_in_order()


@runs_on("rabbitmq")
def test_a_restored_inbox_gets_all_events_from_a_broker_that_cannot_rewind(workload: Workload) -> None:
    workload.inbox = workload.create_database().create_tables()
    workload.start()
    backup = workload.inbox.back_up()
    workload.make_scheduled_event_due()
    workload.work(workload.stock)
    workload.add_round()
    workload.publish()

    workload.inbox.restore(backup)
    page = Page("restore", workload, NAME=workload.stock.name)
    page.says("the missing ones arrive after the waiting ones")
    page.run("consume")
    page.reconcile_and_requeue()

    workload.finish()
    workload.assert_applied_once(workload.stock)
    workload.assert_applied_once_in_order(workload.mail)


@runs_on("database", "kafka")
def test_a_restored_application_applies_the_events_of_its_backup_and_lists_the_ghosts(workload: Workload) -> None:
    workload.start()
    workload.publish()
    workload.add_round()
    backup, added_before_backup = workload.outbox.back_up(), deepcopy(workload.added)
    workload.add_round()
    workload.publish()

    page = Page("restore", workload)
    page.says("let the consumers finish")
    workload.consume()
    workload.outbox.restore(backup)
    workload.added = added_before_backup
    page.run("init")
    page.says("if the database broker was restored together with the inbox")
    is_broker_restored = workload.broker == "database"
    for service in () if is_broker_restored else workload.services:
        recover_inbox(workload, service, has_waiting_messages=False)
    page.says("Start the relays and the consumers")
    workload.work()
    assert page.run("reconcile", "--json", code=1).json["found"].get("ghost") == (None if is_broker_restored else 6)

    workload.finish()
    workload.assert_applied_once_in_order()


@runs_on("kafka")
def test_the_work_that_an_inbox_lost_in_a_failover_is_repeated(workload: Workload) -> None:
    """A dump takes the place of a replica that has missed the latest commits."""
    workload.start()
    workload.publish()
    replica = workload.outbox.back_up()
    workload.consume()
    workload.outbox.restore(replica)

    Page("failover", workload).says("follow `pillarbox runbook consumer-missed-events` for each consumer")
    for service in workload.services:
        Page("consumer-missed-events", workload, NAME=service.name).reconcile_and_requeue()

    workload.finish()
    workload.assert_applied_once()


@runs_on("database")
def test_the_events_that_a_restored_broker_lacks_are_published_again(workload: Workload) -> None:
    broker = workload.create_database().create_tables()
    workload.broker = f"database+{broker.url}"
    workload.start()
    backup = broker.back_up()
    workload.make_scheduled_event_due()
    workload.work(workload.stock)
    broker.restore(backup)
    workload.add_round(rare=False)
    workload.publish()

    page = Page("broker-changed", workload)
    assert "broker-changed" in page.run("status", code=1).out
    page.says("Let the consumers catch up")
    workload.consume()
    page.reconcile_and_requeue()
    page.run("ack")

    workload.finish()
    workload.assert_applied_once()
    assert "broker-changed" not in workload.run("status").out


@pytest.mark.parametrize("runbook", ["restore", "failover"])
@runs_on("database")
def test_a_database_at_a_new_address_finishes_its_events(workload: Workload, runbook: str) -> None:
    workload.start()
    new = workload.create_database()
    new.restore(workload.outbox.back_up())
    workload.outbox = workload.inbox = new

    page = Page(runbook, workload, NAME=workload.mail.name)
    page.says("If the database has a new address")
    page.run("accept-database")

    workload.finish()
    workload.assert_applied_once_in_order()
    page.run("reconcile")


@runs_on("database", "kafka")
def test_a_staging_copy_runs_only_its_own_events_and_production_loses_none(workload: Workload) -> None:
    workload.start()
    production = workload.outbox, workload.broker, deepcopy(workload.added)
    staging = workload.create_database()
    staging.restore(workload.outbox.back_up())
    staging.execute("DELETE FROM ledger")
    workload.outbox = workload.inbox = staging
    workload.broker, workload.added = "database", {}

    name = Page("staging-copy", workload).run("discard-unfinished", "--json").json["database"]
    page = Page("staging-copy", workload, DATABASE=name)
    page.says("--dry-run")
    page.run("discard-unfinished")

    workload.finish()
    workload.assert_applied_once_in_order()
    workload.outbox, workload.broker, workload.added = production
    workload.inbox = workload.outbox
    workload.finish()
    workload.assert_applied_once_in_order()
