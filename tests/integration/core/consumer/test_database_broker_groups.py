"""Consumer groups with several members on the database broker."""

import threading
import time
from collections.abc import Collection, Iterator
from pathlib import Path

import pytest
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox.brokers.database.source import DatabaseSource
from pillarbox.brokers.database.sql import group
from pillarbox.brokers.database.sql.topics import PARTITIONS
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox.errors import BrokerError, InvalidUrlError
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, write_effect
from tests.support.brokers.database import DatabaseUnderTest


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[ConsumerHarness]:
    engine = consumer_engine(f"sqlite:///{tmp_path / 'inbox.db'}")
    install(engine, ["inbox"])
    under_test = DatabaseUnderTest(f"sqlite:///{tmp_path / 'broker.db'}")
    yield ConsumerHarness(under_test, engine)
    under_test.close()
    engine.dispose()


def test_two_members_share_the_partitions_and_apply_everything_once(harness: ConsumerHarness) -> None:
    first, second = (harness.recording_consumer("shared", broker_options={"lease": 1.0}) for _ in range(2))
    with first.start(), second.start() as running:
        running.wait_until(lambda: harness.send(harness.message(key=str(time.monotonic()))) or second.stats.applied > 0)
        sent = len(harness.under_test.topics.records(harness.source))  # type: ignore[attr-defined]
        running.wait_until(lambda: len(harness.effects()) == sent)
    assert first.stats.applied + second.stats.applied == sent
    assert first.stats.applied > 0
    harness.assert_all_acknowledged(first)


@pytest.mark.long
@pytest.mark.parametrize("moves", [False, True], ids=["the partition stays", "the partition moves"])
def test_a_handler_may_take_longer_than_the_lease(
    harness: ConsumerHarness, monkeypatch: pytest.MonkeyPatch, moves: bool
) -> None:
    """If the partition moves, the new member gets the message after one lease, and the inbox prevents a second run."""
    entered, runs, joined = threading.Event(), list[int](), list[str]()

    def assign_all_to_one(member: str, members: Collection[str]) -> range:
        """The real distribution depends on the members' random IDs."""
        joined.extend(set(members) - set(joined))
        return range(PARTITIONS if member == joined[-1 if moves else 0] else 0)

    monkeypatch.setattr(group, "share_of", assign_all_to_one)
    first, second = (harness.consumer("shared", broker_options={"lease": 3.0}) for _ in range(2))

    def slow(event: Received[Thing], session: Session) -> None:
        runs.append(event.payload.n)
        entered.set()
        time.sleep(7)
        write_effect(session, event.id)

    for consumer in (first, second):
        consumer.on("thing.happened")(slow)
    harness.send(harness.message(1))
    with first.start() as running:
        assert entered.wait(5)
        with second.start():
            running.wait_until(lambda: (first.stats.acknowledged, second.stats.acknowledged) == (1, int(moves)), 60)
    assert runs == [1]
    assert len(harness.effects()) == 1
    assert (second.stats.received, first.stats.revoked) == (int(moves), 0)


def test_an_unusable_sqlite_file_is_reported_at_startup(tmp_path: Path) -> None:
    (tmp_path / "text").write_text("this is not a database, but it is long enough to be read as a header " * 20)
    for path in (tmp_path / "text", tmp_path, "/no/such/folder/x.db"):
        source = DatabaseSource(f"database+sqlite:///{path}", "c", ["orders"])
        with pytest.raises((InvalidUrlError, BrokerError), match=r"PB-(00\d|170)"):
            source.open()
        source.close()
