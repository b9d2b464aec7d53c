"""The runbooks `restore` and `reprocess` work on every broker. The tests run the commands that the runbooks print."""

import re
import shlex
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition
from sqlalchemy import make_url, text
from sqlalchemy.orm import Session

from pillarbox import Consumer, ConsumerSettings, FailurePolicy, Received, RetryPolicy
from pillarbox.ops.status.diagnose import runbook
from services.access import unique
from tests.support.brokers.any_broker import open_broker
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop

BROKERS = [
    "database",
    "redis",
    *(pytest.param(name, marks=pytest.mark.long) for name in ("kafka", "rabbitmq", "nats", "sqs")),
]
KEYS = 70  # Three events for each key need more than one of `requeue`'s batches.


class Deployment:
    """An outbox and a consumer in one SQLite file. The handler appends each event to the table `applied`."""

    def __init__(self, broker: Any, inline: Inline, sqlite_url: str, folder: Path) -> None:
        self.broker, self.inline, self.folder = broker, inline, folder
        self.scheme, self.source, self.name = broker.capabilities.scheme, broker.new_source(), unique("stock")
        self.shop = Shop.create(sqlite_url, broker.broker)
        self.shop.execute("CREATE TABLE applied (seq INTEGER PRIMARY KEY, n INTEGER, event_id TEXT)")

    def add(self, rounds: int) -> list[str]:
        """Add one event for each key in each round."""
        return [event_id for _ in range(rounds) for event_id in self.shop.add_events(KEYS, to=self.source)]

    def publish(self) -> None:
        result = self.inline.run("relay", "--until-empty", env=self.shop.env)
        assert result.code == 0, result.err

    def consume(self, until_applied: int) -> None:
        settings = ConsumerSettings(batch=100)
        consumer = Consumer(
            self.name, database=self.shop.database, broker=self.shop.broker, sources=[self.source], settings=settings
        )

        @consumer.on("order.created")
        def apply(event: Received, session: Session) -> None:
            row = {"n": event.payload["n"], "id": event.id}
            session.execute(text("INSERT INTO applied (n, event_id) VALUES (:n, :id)"), row)

        missing = until_applied - len(self.applied_by_key())
        with consumer.start() as running:
            running.wait_until(lambda: running.stats.applied >= missing, 40)

    def park(self, count: int) -> None:
        """Acknowledge this many messages with a handler that always fails."""
        failures = FailurePolicy(retry=RetryPolicy(base=0.5, cap=0.5, max_attempts=1_000))
        consumer = Consumer(
            self.name, database=self.shop.database, broker=self.shop.broker, sources=[self.source], failures=failures
        )
        consumer.on("order.created", atomic=True)(lambda event: 1 / 0)
        with consumer.start() as running:
            running.wait_until(lambda: running.stats.acknowledged >= count, 40)

    def applied_by_key(self) -> list[object]:
        return [event_id for (event_id,) in self.shop.rows("SELECT event_id FROM applied ORDER BY n, seq")]

    def copy_database(self, *, restore: bool) -> None:
        paths = [make_url(self.shop.database).database or "", str(self.folder / "backup.db")]
        with closing(sqlite3.connect(paths[restore])) as source, closing(sqlite3.connect(paths[not restore])) as target:
            source.backup(target)

    def requeue_as_in(self, name: str) -> None:
        reconcile, requeue = re.findall(r"`pillarbox (re\w+ [^`]*\.jsonl[^`]*)`", runbook(name))
        for command in (reconcile.replace("NAME=DESTINATION", f"{self.name}={self.source}"), f"{requeue} --yes"):
            arguments = [str(self.folder / word) if word.endswith(".jsonl") else word for word in shlex.split(command)]
            result = self.inline.run(*arguments, env=self.shop.env)
        assert result.code == 0, result.err

    def rewind(self) -> None:
        if self.scheme == "redis":
            self.broker.streams.client.execute_command("XGROUP", "SETID", self.source, self.name, 0)
        elif self.scheme == "nats":
            self.broker.streams.api(f"CONSUMER.DELETE.{self.source}.{self.name}@{self.source}")
        else:
            offsets = ConsumerGroupTopicPartitions(self.name, [TopicPartition(self.source, n, 0) for n in range(3)])
            self.broker.admin.alter_consumer_group_offsets([offsets])[self.name].result(30)


@pytest.fixture
def deployment(request: pytest.FixtureRequest, inline: Inline, sqlite_url: str, tmp_path: Path) -> Iterator[Deployment]:
    with open_broker(request, request.param) as broker:
        yield Deployment(broker, inline, sqlite_url, tmp_path)


def by_key(event_ids: list[str]) -> list[str]:
    return [event_id for key in range(KEYS) for event_id in event_ids[key::KEYS]]


@pytest.mark.matrix("once")
@pytest.mark.parametrize("deployment", BROKERS, indirect=True)
def test_after_a_restore_the_acknowledged_events_are_applied_in_order(deployment: Deployment) -> None:
    added = deployment.add(1)
    deployment.publish()
    deployment.consume(len(added))
    added += deployment.add(3)  # published, but not applied at the time of the backup
    deployment.publish()
    added += deployment.add(1)  # not published at the time of the backup
    deployment.copy_database(restore=False)
    deployment.publish()
    deployment.consume(len(added))

    deployment.copy_database(restore=True)
    deployment.requeue_as_in("restore")
    added += deployment.add(1)
    deployment.publish()
    deployment.consume(len(added))
    assert deployment.applied_by_key() == by_key(added)


@pytest.mark.long
@pytest.mark.parametrize("deployment", ["redis"], indirect=True)
def test_after_a_restore_the_lost_parked_events_follow_the_restored_ones(deployment: Deployment) -> None:
    added = deployment.add(1)
    deployment.publish()
    deployment.consume(KEYS)
    added += deployment.add(1)  # parked at the time of the backup
    deployment.publish()
    deployment.park(KEYS)
    added += deployment.add(1)  # parked after the backup
    deployment.publish()
    deployment.copy_database(restore=False)
    deployment.park(KEYS)

    deployment.copy_database(restore=True)
    assert deployment.shop.rows("SELECT COUNT(*) FROM pillarbox_inbox_parked") == [(KEYS,)]
    deployment.requeue_as_in("restore")
    deployment.publish()
    deployment.consume(len(added))
    assert deployment.applied_by_key() == by_key(added)


@pytest.mark.long
@pytest.mark.parametrize("deployment", ["redis", "kafka", "nats"], indirect=True)
def test_after_a_restore_a_rewind_keeps_waiting_messages_behind_the_lost_ones(deployment: Deployment) -> None:
    added = deployment.add(1)
    deployment.publish()
    added += deployment.add(1)
    deployment.copy_database(restore=False)
    deployment.consume(KEYS)
    deployment.publish()  # The second round waits in the broker.

    deployment.copy_database(restore=True)
    deployment.rewind()
    deployment.requeue_as_in("restore")
    deployment.publish()
    deployment.consume(len(added))
    assert deployment.applied_by_key() == by_key(added)


@pytest.mark.long
@pytest.mark.parametrize("deployment", BROKERS, indirect=True)
def test_a_period_is_processed_again_in_order(deployment: Deployment) -> None:
    good = deployment.add(1)
    deployment.publish()
    deployment.consume(len(good))
    ((last_good,),) = deployment.shop.rows("SELECT MAX(applied_at) FROM pillarbox_inbox_event")
    bad = deployment.add(3)
    deployment.publish()
    deployment.consume(len(good + bad))

    ((start,),) = deployment.shop.rows(
        f"SELECT MIN(applied_at) FROM pillarbox_inbox_event WHERE applied_at > '{last_good}'"
    )
    unread = deployment.add(1)
    deployment.publish()
    result = deployment.inline.run(
        "reprocess", deployment.name, "--since", str(start), "--yes", env=deployment.shop.env
    )
    assert result.code == 0, result.err
    deployment.consume(len(good + bad + bad + unread))
    assert deployment.applied_by_key() == by_key(good + bad + bad + unread)
