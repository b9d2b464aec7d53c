"""`pillarbox reconcile` finds exactly the injected inconsistencies, and its output file can be used to repair them."""

import json
import subprocess
import sys
import time
from functools import partial

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient
from sqlalchemy.orm import Session

from pillarbox import Inbox
from pillarbox.db.sql import events
from pillarbox.ops.search.reconcile import Scope, reconcile
from pillarbox.ops.search.wiring import open_systems
from pillarbox.ops.sql import inbox as inbox_sql
from pillarbox.support.config import Config
from tests.support.cli.pipeline import KAFKA, PAIRS, QUERIES, RABBITMQ, Pipeline
from tests.support.cli.processes import COMMAND, Cli, environment
from tests.support.cli.shop import Shop

RECONCILE_ALL = ("reconcile", *QUERIES, "--grace", "0", "--since", "1d", "--out", "found")
MEASURE_RESOURCES = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:])
used = resource.getrusage(resource.RUSAGE_CHILDREN)
print(used.ru_maxrss // 1024, used.ru_utime + used.ru_stime)
"""


@pytest.mark.parametrize("pipeline", PAIRS, indirect=True)
@pytest.mark.matrix("once")
def test_each_injected_inconsistency_is_found_and_repaired_once(pipeline: Pipeline) -> None:
    injected = pipeline.inject_inconsistencies(40)
    result = pipeline.run(*RECONCILE_ALL)
    assert (result.code, pipeline.read_report("found")) == (1, pipeline.detectable(injected)), result
    assert "2 in flight" in result.out
    assert "pillarbox requeue --file found" in result.out
    if not pipeline.shop.broker.startswith("amqp"):
        assert pipeline.run("trace", injected["lost"], "--json").json["verdict"]["name"] == "lost"

    requeue = ("requeue", "--file", "found", "--include-unapplied", "--yes", "--json")
    assert pipeline.run(*requeue).json["requeued"] == 4
    assert pipeline.run("failures", "replay", "--file", "found", "--yes", "--json").json["replayed"] == 1
    pipeline.relay()
    assert pipeline.run(*requeue).json["requeued"] == 0
    assert not {"orphan", "dead", "lost"} & pipeline.run(*RECONCILE_ALL, "--json").json["found"].keys()


@pytest.mark.long
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("pipeline", [KAFKA, RABBITMQ], indirect=True)
def test_inconsistencies_are_found_among_a_million_events_in_bounded_memory_after_a_kill(
    pipeline: Pipeline, cli: Cli
) -> None:
    injected, work_file = pipeline.inject_inconsistencies(1_000_000), cli.folder / "found.work"
    arguments, started_at = (*RECONCILE_ALL, "--timeout", "600", "--json"), time.monotonic()
    with cli.started(*arguments, env=pipeline.shop.env) as killed:
        killed.until(lambda: work_file.exists() and work_file.stat().st_size > 10_000_000, timeout=600)
        killed.process.kill()
    command = [sys.executable, "-c", MEASURE_RESOURCES, *COMMAND, *arguments, "--resume"]
    report, used = subprocess.check_output(command, cwd=cli.folder, env=environment(pipeline.shop.env)).splitlines()
    print(f"{time.monotonic() - started_at:.0f} s; MiB and CPU seconds: {used.decode()}; {report.decode()}")
    assert pipeline.read_report("found") == pipeline.detectable(injected)
    assert json.loads(report)["read"]["outbox"] == 1_000_011
    assert int(used.split()[0]) < 300


@pytest.mark.long
def test_run_that_is_interrupted_after_every_batch_gives_the_same_result(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "FIRST_WINDOW_SIZE", 10)
    monkeypatch.setattr(inbox_sql, "SCAN_SIZE", 10)
    pipeline.inject_inconsistencies(20)

    def interrupt(rows: int) -> None:
        raise KeyboardInterrupt

    with open_systems({"outbox": Config(database=pipeline.shop.database, broker=pipeline.shop.broker)}) as systems:
        run = partial(reconcile, systems, Scope(grace=0), pipeline.inline.folder / "found")
        uninterrupted, resumed, interruptions = run(), None, 0
        while resumed is None:
            try:
                resumed = run(resume=interruptions > 0, on_progress=interrupt)
            except KeyboardInterrupt:
                interruptions += 1
    assert interruptions > 8
    assert (resumed.read, resumed.found, resumed.examples) == (
        uninterrupted.read,
        uninterrupted.found,
        uninterrupted.examples,
    )
    assert [path.name for path in pipeline.inline.folder.glob("found*")] == ["found"]


def test_ghosts_are_found_after_a_restore_that_left_no_event_in_the_time_range(pipeline: Pipeline) -> None:
    pipeline.order(10)
    pipeline.relay()
    pipeline.sql("DELETE FROM pillarbox_event WHERE id > 3", "DELETE FROM pillarbox_receipt WHERE id > 3")
    pipeline.sql("UPDATE pillarbox_event SET recorded_at = '2020-01-01 00:00:00'")
    assert pipeline.run("reconcile", "--since", "1h", "--json").json["found"] == {"ghost": 7}


def test_pruned_events_records_by_key_and_events_of_another_outbox_are_not_ghosts(pipeline: Pipeline) -> None:
    pipeline.order(5)
    pipeline.relay()
    other = Shop.create(pipeline.shop.database, pipeline.shop.broker, "billing_")
    pipeline.order(1)
    other.add_events(2)
    pipeline.run("relay", "--until-empty", "--table-prefix", "billing_")
    assert pipeline.run("prune", "--keep", "0").code == 0
    with Session(pipeline.engine) as session, session.begin():
        Inbox("stock").once_by_key(session, "order 7")
    assert pipeline.run("reconcile", "--json").json["found"] == {"ghost": 2}
    (pipeline.inline.folder / "pillarbox.toml").write_text(
        f'[outboxes.shop]\ndatabase = "{other.database}"\n'
        f'[outboxes.billing]\ndatabase = "{other.database}"\ntable_prefix = "billing_"\n'
    )
    result = pipeline.run("reconcile", "--outbox", "shop", "--json")
    assert (result.code, result.json["benign"]) == (7, {"maybe_pruned": 5, "in_flight": 1})


def test_consumer_is_behind_only_for_its_own_event_types_and_after_the_grace_period(pipeline: Pipeline) -> None:
    pipeline.order(2)
    pipeline.relay()
    pipeline.record_all_as_applied()
    pipeline.order(1)
    pipeline.shop.add_events(4, event_type="order.viewed")
    pipeline.relay()
    assert pipeline.run("reconcile", "--json").json["benign"] == {"in_flight": 1}
    assert pipeline.run("reconcile", "--grace", "0", "--json").json["found"] == {"behind": 1}
    assert pipeline.run("reconcile", "--grace", "0", "--consumer", "new=orders", "--json").json["found"] == {
        "behind": 7
    }


def test_events_that_cannot_be_checked_are_named_and_prevent_a_success(pipeline: Pipeline) -> None:
    pipeline.order(1)
    pipeline.relay()
    pipeline.record_all_as_applied()
    assert pipeline.run("reconcile").code == 0
    pipeline.shop.add_events(1, event_type="order.refunded")
    pipeline.shop.add_events(1, to="audit")
    pipeline.relay()
    result = pipeline.run("reconcile")
    assert (result.code, result.out.partition(":")[0]) == (7, "Not verified")
    assert "not checked: consumer stock: order.created in audit, order.refunded in orders" in result.out
    assert "not checked: the events in audit: no consumer was found" in result.out


@pytest.mark.long
def test_a_retired_consumer_does_not_prevent_a_success(pipeline: Pipeline) -> None:
    with pipeline.consuming():
        pipeline.order(1)
        pipeline.relay()
        pipeline.wait_for_inbox_records(1)
    pipeline.shop.add_events(1, event_type="order.refunded")
    pipeline.relay()
    assert pipeline.run("reconcile").code == 7
    assert pipeline.run("retire", "stock", "--reason", "removed", "--yes").code == 0
    assert pipeline.run("reconcile").code == 0


@pytest.mark.long
@pytest.mark.parametrize("pipeline", [KAFKA], indirect=True)
def test_messages_removed_by_broker_retention_are_not_reported_as_lost(
    pipeline: Pipeline, kafka_admin: AdminClient
) -> None:
    ids = pipeline.order(5, "one key")
    pipeline.relay()
    ((partition,),) = pipeline.shop.rows("SELECT DISTINCT broker_partition FROM pillarbox_receipt")
    for removed in kafka_admin.delete_records([TopicPartition(pipeline.topic, partition, 3)]).values():
        removed.result(60)
    result = pipeline.run("reconcile", "--json")
    assert (result.code, result.json["benign"]) == (7, {"expired": 3})  # 7, because there is no consumer
    assert "removed by retention" in pipeline.run("trace", ids[0], "--timeout", "30").out


def test_unavailable_system_is_reported_and_read_when_the_run_is_resumed(pipeline: Pipeline) -> None:
    pipeline.order(3)
    pipeline.relay()
    log = pipeline.inline.folder / "log.db"
    moved_log = log.rename(log.with_name("away"))
    partial_answer = pipeline.run("reconcile", "--out", "found")
    assert (partial_answer.code, pipeline.read_report("found")) == (4, [])
    assert "UNAVAILABLE: broker" in partial_answer.out
    moved_log.rename(log)
    pipeline.run("reconcile", "--out", "found", "--resume", "--since", "2h").assert_stderr("PB-078", "other options")
    assert pipeline.run("reconcile", "--out", "found", "--resume", "--json").json["read"] == {"outbox": 3, "broker": 3}
    pipeline.run("reconcile", "--out", "found", "--resume").assert_stderr("PB-078", "nothing to resume")
    pipeline.run("reconcile", "--out", "no/such/folder").assert_stderr("PB-078")


def test_only_the_user_can_read_the_output_and_the_scratch_file(pipeline: Pipeline) -> None:
    pipeline.order(1)
    pipeline.relay()
    folder = pipeline.inline.folder
    (folder / "log.db").unlink()  # Without the broker, the scratch file is kept.
    for old_file in ("found", "found.part"):
        (folder / old_file).touch(0o644)

    pipeline.run("reconcile", "--out", "found")

    assert {path.name: path.stat().st_mode & 0o777 for path in folder.glob("found*")} == {
        "found": 0o600,
        "found.work": 0o600,
    }


def test_ghosts_are_found_in_a_separate_inbox_except_for_consumers_of_other_outboxes(pipeline: Pipeline) -> None:
    (old,) = pipeline.order(1)
    pipeline.relay()
    pipeline.sql("UPDATE pillarbox_event SET recorded_at = '2020-01-01 00:00:00'")
    stock, ghost = Shop.create(f"sqlite:///{pipeline.inline.folder / 'stock.db'}", ""), str(pipeline.ids.new())
    for consumer, event_id in (("stock", old), ("stock", ghost), ("mail", pipeline.ids.new())):
        stock.execute(f"INSERT INTO pillarbox_inbox_event VALUES ('{consumer}', '{event_id}', datetime('now'))")
    result = pipeline.run("reconcile", "--inbox", stock.database, "--out", "found", "--json")
    assert (pipeline.read_report("found"), result.json["benign"]) == ([("ghost", ghost)], {"other_outbox": 1})
    assert "lost in a restore" in pipeline.run("trace", ghost, "--inbox", stock.database).out
