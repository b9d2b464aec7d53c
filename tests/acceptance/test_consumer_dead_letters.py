"""`pillarbox dead-letters` lists a consumer's dead letters and replays them to that consumer only, on every broker."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox.brokers.registry import open_publisher
from pillarbox.db.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox_lab.conformance.consumer_harness import BrokerUnderTest, ConsumerHarness, Thing, write_effect
from tests.acceptance.processes import COMMAND, Inline, environment
from tests.conformance.test_consumer_kafka import Kafka
from tests.conformance.test_consumer_nats import Nats
from tests.conformance.test_consumer_rabbitmq import Rabbit
from tests.conformance.test_database_broker import DatabaseUnderTest


@pytest.fixture(params=["database", "kafka", "rabbitmq", "nats"])
def under_test(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[BrokerUnderTest]:
    if request.param == "database":
        database = DatabaseUnderTest(f"sqlite:///{tmp_path / 'broker.db'}")
        yield database
        database.close()
    elif request.param == "kafka":
        fixtures = [request.getfixturevalue(name) for name in ("kafka_url", "kafka_admin", "make_topic")]
        kafka = Kafka(*fixtures)
        yield kafka
    elif request.param == "nats":
        nats = Nats(request.getfixturevalue("nats_url"))
        yield nats
        nats.streams.close()
    else:
        rabbit = Rabbit(request.getfixturevalue("rabbitmq_url"))
        yield rabbit
        rabbit.connection.close()


@pytest.fixture
def harness(under_test: BrokerUnderTest, tmp_path: Path) -> Iterator[ConsumerHarness]:
    engine: Engine = consumer_engine(f"sqlite:///{tmp_path / 'inbox.db'}")
    install(engine, ["inbox"])
    yield ConsumerHarness(under_test, engine)
    engine.dispose()


def test_replayed_dead_letter_is_applied_once_and_only_by_the_consumer_that_failed(
    harness: ConsumerHarness, inline: Inline
) -> None:
    consumer, fixed = harness.consumer(), list[bool]()
    healthy = harness.recording_consumer() if harness.under_test.capabilities.broadcast else None

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        write_effect(session, event.id, "fixed")
        if event.payload.n == 2 and not fixed:
            raise KeyError("stock")

    sent = [harness.message(n, key=f"k{n}") for n in range(4)]
    harness.send(*sent)
    failing_id = sent[2].event_id
    options = ["--consumer", consumer.name, "--source", harness.source, "--broker", str(harness.under_test.broker)]

    def run(*arguments: str) -> Any:
        result = inline.run("dead-letters", *arguments, *options, "--json")
        assert result.code == 0, result.err
        return result.json

    with consumer.start() as running:
        if healthy is not None:
            with healthy.start():
                running.wait_until(lambda: healthy.stats.acknowledged == 4, 40)
        running.wait_until(lambda: consumer.stats.acknowledged == 4, 40)
        (letter,) = run("list")["dead_letters"]
        assert (letter["event_id"], letter["attempts"], letter["event_type"]) == (failing_id, "3", "thing.happened")
        assert "KeyError" in letter["reason"]
        fixed.append(True)
        assert run("replay", failing_id, "--dry-run") == {"matched": 1, "replayed": 0, "missing": [], "dry_run": True}
        assert run("replay", failing_id, "--by", "ann", "--reason", "fixed")["replayed"] == 1
        running.wait_until(lambda: consumer.stats.applied == 4, 40)
        assert run("list") == {"dead_letters": []}
    applied = [event_id for event_id, note in zip(harness.effects(), harness.notes(), strict=True) if note == "fixed"]
    assert sorted(applied) == sorted(message.event_id for message in sent)
    if healthy is not None:
        assert healthy.stats.received == 4
    no_match = inline.run("dead-letters", "replay", failing_id, *options)
    assert (no_match.code, no_match.out) == (1, "No dead letter matches.\n")
    no_match.assert_stderr(f"not a dead letter: {failing_id}")


_KILLED_REPLAY = """
import os, signal
from pillarbox import faultpoints
from pillarbox.cli import main
passed = []
def hook(name):
    passed.append(name)
    if passed.count("dead-letters.sent") == 2:
        os.kill(os.getpid(), signal.SIGKILL)
faultpoints.attach(hook)
main()
"""


def test_a_replay_killed_in_the_middle_and_run_again_applies_each_event_once(
    harness: ConsumerHarness, inline: Inline
) -> None:
    consumer, fixed = harness.consumer(), list[bool]()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        if not fixed:
            raise KeyError("stock")
        write_effect(session, event.id)

    sent = [harness.message(n) for n in range(4)]
    harness.send(*sent)
    options = ["--consumer", consumer.name, "--source", harness.source, "--broker", str(harness.under_test.broker)]
    arguments = ["dead-letters", "replay", "--all", "--yes", *options]
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.dead == 4, 40)
        fixed.append(True)
        killed = subprocess.run(
            [sys.executable, "-c", _KILLED_REPLAY, *arguments], env=environment(None), timeout=60, check=False
        )
        assert killed.returncode == -9
        second_run = subprocess.run(
            [*COMMAND, *arguments], env=environment(None), timeout=60, capture_output=True, text=True, check=False
        )
        assert second_run.returncode == 0, second_run.stderr
        assert second_run.stderr.count("), requested by ") == 3  # one log line for each replay
        running.wait_until(lambda: consumer.stats.duplicates == 1 and consumer.stats.applied == 4, 40)
    assert sorted(harness.effects()) == sorted(message.event_id for message in sent)


def test_unknown_consumers_and_invalid_selections_are_rejected(inline: Inline, tmp_path: Path) -> None:
    broker = f"database+sqlite:///{tmp_path / 'events.log'}"
    options = ["--consumer", "nobody", "--source", "nothing", "--broker", broker]
    inline.run("dead-letters", "list", *options).assert_stderr("no SQLite file")
    assert not (tmp_path / "events.log").exists()
    open_publisher(broker).close()  # creates the file
    missing = inline.run("dead-letters", "list", *options)
    assert missing.code == 1
    missing.assert_stderr("[PB-042]", "no consumer 'nobody'")
    assert inline.run("dead-letters", "replay", *options).code == 2
    assert inline.run("dead-letters", "replay", "--all", "one-id", *options).code == 2
