"""Procedures that move, rename or remove a part of a deployment."""

import re
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka.admin import NewPartitions
from sqlalchemy import inspect, text

from pillarbox import relay_for
from pillarbox.db.schema import inbox_metadata
from services.access import unique
from services.waiting import wait_until
from tests.support.docs.broker_tools import connect_to_kafka, copy_offsets, open_channel
from tests.support.docs.code_blocks import blocks
from tests.support.docs.guides import GUIDES, run_python
from tests.support.docs.procedures import Page
from tests.support.docs.workload import Database, Service, Workload, ledger, runs_on


def finish_all_events(workload: Workload, page: Page) -> None:
    """Stop the relay and the consumers as soon as the status is what the page says to wait for."""
    page.says("only zeros in the `total` row, and no scheduled events")

    def is_finished(status: Any) -> bool:
        return not (status["waiting"] or status["dead_letters"] or status["relay"]["counts"].get("SCHEDULED"))

    workload.fix_handler_and_replay()
    workload.make_scheduled_event_due()
    workload.work(workload.stock)
    assert not is_finished(workload.run("status", "--json").json)  # `mail` is behind.
    with workload.running():
        workload.wait_for_status(is_finished)


@runs_on("database", "kafka")
def test_a_moved_outbox_keeps_all_unfinished_events(workload: Workload) -> None:
    workload.start()
    new = workload.create_database()

    page = Page("moving-an-outbox", workload, OLD=workload.outbox.libpq_url, NEW=new.libpq_url)
    page.says("Stop the applications, the relays and the consumers")
    page.run_in_shell("pg_dump")
    workload.outbox = workload.inbox = new
    page.run("accept-database")
    page.says("Start")

    workload.finish()
    workload.assert_applied_once_in_order()
    assert page.run("reconcile", "--json").json["consumers"] == [workload.mail.name, workload.stock.name]


@pytest.mark.parametrize("target", ["mysql", "postgres"])
@runs_on("database", "kafka")
def test_a_move_into_other_tables_leaves_no_event_behind(
    workload: Workload, target: str, mysql_url: str, request: pytest.FixtureRequest
) -> None:
    workload.start()
    new = Database(mysql_url) if target == "mysql" else workload.create_database()
    request.addfinalizer(new.engine.dispose)

    page = Page("moving-an-outbox", workload, NEW=new.url)
    page.says("another kind of database")
    finish_all_events(workload, page)
    page.run("init")
    page.says("Copy the business tables")
    ledger.create(new.engine)
    with workload.inbox.engine.connect() as source, new.engine.begin() as destination:
        for row in source.execute(text("SELECT service, event_key, number FROM ledger ORDER BY id")).mappings():
            destination.execute(ledger.insert().values(**row))
        for name in page.read_names("the rows of these tables"):
            table = inbox_metadata.tables[name]
            for row in source.execute(table.select()).mappings():
                destination.execute(table.insert().values(**row))
    workload.outbox = workload.inbox = new
    page.says("a period that starts at least a minute after the move")
    time.sleep(60)
    page = Page("moving-an-outbox", workload, TIME=datetime.now(UTC).isoformat())

    workload.break_handler()
    workload.add_round()
    workload.work()
    workload.finish()
    workload.assert_applied_once_in_order()
    page.says("From now on")
    page.run("reconcile", "--grace", "0")


def retire_old_name(workload: Workload, page: Page, service: Service) -> list[str]:
    """Carry out the last step of a renaming, and return the queues that `retire` says to delete."""
    page.says("Start the consumer with its new name")
    with workload.running(service):
        return re.findall(r"delete_queue -p \S+ (\S+)", page.run("retire").out)


@runs_on("database", "kafka", "mysql+database")
def test_renamed_consumers_run_their_unfinished_events_and_repeat_nothing(workload: Workload) -> None:
    workload.start()
    old_names = [service.name for service in workload.services]
    # `mail` depends on its position in the broker, as if its inbox records had been pruned.
    workload.inbox.execute(f"DELETE FROM pillarbox_inbox_event WHERE consumer = '{workload.mail.name}'")

    for service in workload.services:
        old_name, service.name = service.name, unique("renamed")
        page = Page("rename-consumer", workload, OLD=old_name, NEW=service.name)
        page.run("move-handlers")
        if workload.broker != "database":
            page.says("create the new consumer group at the old one's position")
            copy_offsets(workload.broker, old_name, service.name)
        retire_old_name(workload, page, service)

    workload.finish()
    workload.assert_applied_once_in_order()
    findings = str(workload.run("status", "--json").json["findings"])
    assert not any(name in findings for name in old_names)


@runs_on("rabbitmq")
def test_consumers_that_are_renamed_on_rabbitmq_lose_and_repeat_nothing(workload: Workload) -> None:
    workload.start()

    for service in workload.services:
        old_name, new_name = service.name, unique("renamed")
        page = Page("rename-consumer", workload, OLD=old_name, NEW=new_name)
        service.name = new_name
        page.run("init")
        workload.add_round()
        workload.publish()  # to both queues
        service.name = old_name
        page.run("consume")
        workload.add_round()
        workload.publish()  # Only the new name handles these events.
        service.name = new_name
        page.run("move-handlers")
        assert retire_old_name(workload, page, service) == [f"{old_name}.orders"]
        with open_channel(workload.broker) as channel:
            channel.queue_delete(f"{old_name}.orders")

    workload.finish()
    workload.assert_applied_once_in_order()


@runs_on("rabbitmq")
def test_a_renamed_consumer_keeps_the_existing_queue_that_it_reads(workload: Workload) -> None:
    stock, old_name = workload.stock, workload.stock.name
    stock.sources = [f"queue:{old_name}.orders"]
    workload.start()

    stock.name = unique("renamed")
    page = Page("rename-consumer", workload, OLD=old_name, NEW=stock.name)
    page.says("Skip this step for `queue:` sources")
    page.run("move-handlers")
    assert retire_old_name(workload, page, stock) == []

    workload.finish()
    workload.assert_applied_once_in_order()


@runs_on("kafka", "rabbitmq")
def test_a_move_from_the_database_broker_keeps_the_order(workload: Workload) -> None:
    target, workload.broker = workload.broker, "database"
    workload.start()

    page = Page("guides/brokers.md", workload, **{"kafka://kafka:9092": target})
    if target.startswith("amqp"):
        workload.broker = target
        page.run("init")
        workload.broker = "database"
    page.run("switch-broker")
    workload.add_round()
    page.says("until no consumer has waiting events")
    workload.fix_handler_and_replay()
    with workload.running():
        workload.wait_for_status(lambda status: [consumer["waiting"] for consumer in status["consumers"]] == [0, 0])
    page.says("Stop all relays and consumers")
    workload.broker = target

    workload.finish()
    workload.assert_applied_once_in_order()


@runs_on("kafka", "rabbitmq")
def test_events_that_went_to_the_wrong_broker_reach_the_right_one(workload: Workload) -> None:
    workload.start()
    right, workload.broker = workload.broker, "database"
    assert workload.run("switch-broker", "--reason", "a mistake").code == 0
    workload.make_scheduled_event_due()
    workload.publish()
    workload.broker = right

    def catch_up(service: Service) -> Page:
        page = Page("wrong-broker", workload, URL=right, NAME=service.name)
        page.run("switch-broker --broker")
        page.says("Let all consumers catch up")
        workload.work()
        return page

    catch_up(workload.stock).reconcile_and_requeue()
    catch_up(workload.mail).run("reconcile")  # It has received the requeued events too, so it lacks none.

    workload.finish()
    workload.assert_applied_once()


@runs_on("kafka")
def test_more_kafka_partitions_keep_the_order(workload: Workload) -> None:
    workload.start()

    admin, topic = connect_to_kafka(workload.broker), workload.topic
    admin.create_partitions([NewPartitions(topic, 5)], operation_timeout=30)[topic].result(60)
    wait_until(lambda: len(admin.list_topics(topic, timeout=30).topics[topic].partitions) == 5)
    workload.publish()
    with workload.running():
        assert "all 5 partitions" in Page("unused-partitions", workload, TOPIC=topic).run("use-partitions").out

    workload.finish()
    workload.assert_applied_once_in_order()


@runs_on("kafka")
def test_events_for_a_missing_topic_are_redirected(workload: Workload) -> None:
    workload.start()
    wrong = unique("misspelled")
    workload.add_round(to=wrong)
    workload.add_round(to=wrong)
    with relay_for(workload.outbox.url, workload.broker).running():
        workload.wait_for_status(lambda status: "destination-missing" in str(status["findings"]))
        Page("destination-missing", workload, WRONG=wrong, RIGHT=workload.topic).run("redirect", "--yes")

    workload.finish()
    workload.assert_applied_once_in_order()


@runs_on("database", "kafka")
def test_events_in_a_misspelled_topic_are_handled(workload: Workload, request: pytest.FixtureRequest) -> None:
    workload.start()
    wrong = "odrers" if workload.broker == "database" else request.getfixturevalue("make_topic")(1)
    workload.add_round(to=wrong)

    page = Page("destination-unconsumed", workload)
    page.says("add the wrong name to the consumer's `sources`")
    for service in workload.services:
        service.sources = [workload.topic, wrong]
    workload.work()
    page.says("only zeros")
    workload.fix_handler_and_replay()
    with workload.running():
        workload.wait_for_status(lambda status: not (status["waiting"] or status["dead_letters"]))
    for service in workload.services:
        service.sources = [workload.topic]

    workload.finish()
    workload.assert_applied_once()


@runs_on("database", "kafka")
def test_removing_pillarbox_drops_no_unfinished_event(
    workload: Workload, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    workload.start()

    finish_all_events(workload, Page("guides/removing.md", workload))
    monkeypatch.setenv("PILLARBOX_DATABASE", workload.outbox.url)
    ((_, script),) = blocks(GUIDES / "removing.md")
    run_python(tmp_path, "-c", script)

    assert inspect(workload.outbox.engine).get_table_names() == ["ledger"]
    workload.assert_applied_once_in_order()
