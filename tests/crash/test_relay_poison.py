"""An event that crashes the relay becomes a dead letter, and no other event does."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from pillarbox.brokers.database.sql.topics import Topics
from services.access import unique
from services.waiting import wait_until
from tests.support.programs.poisoned_relay import relay
from tests.support.relay.process_harness import KEYS, RelayHarness

pytestmark = pytest.mark.matrix("each_case")

LEASE = 1.0
long = pytest.mark.long


@pytest.fixture
def harness(request: pytest.FixtureRequest, database_url: str, tmp_path: Path) -> Iterator[RelayHarness]:
    harness = RelayHarness(database_url, unique("orders"), tmp_path)
    yield harness
    harness.close()


@contextmanager
def poisoned_relays(harness: RelayHarness, broker: str, count: int, role: str) -> Iterator[Path]:
    """Run relays that are restarted after each crash. Yield the path of a file that has one line per crash."""
    crash_log = harness.folder / "deaths"
    module = "tests.support.programs.poisoned_relay"
    command = [sys.executable, "-m", module, harness.url, broker, str(LEASE), str(count), role]
    with crash_log.open("wb") as out, (harness.folder / "err").open("wb") as err:
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=out, stderr=err)
        try:
            yield crash_log
        finally:
            process.communicate(timeout=10)


@pytest.mark.parametrize(
    ("database_name", "parked", "role"),
    [
        ("mysql", False, "standalone"),
        ("postgres", True, "standalone"),
        pytest.param("postgres", False, "standalone", marks=long),
        pytest.param("mysql", True, "standalone", marks=long),
        pytest.param("postgres", False, "embedded", marks=long),
    ],
    indirect=["database_name"],
    ids=["mysql-ready", "postgres-parked", "postgres-ready", "mysql-parked", "postgres-embedded"],
)
@pytest.mark.matrix("once")
def test_poison_event_becomes_a_dead_letter_and_all_other_keys_are_published(
    harness: RelayHarness, parked: bool, role: str
) -> None:
    """Two relays share the work, and they crash at most ten times in total."""
    broker = f"database+sqlite:///{harness.folder / 'log.db'}"
    if parked:
        _park_the_poison(harness, broker)
    else:
        harness.add("k3", payload=b"poison")
    for _ in range(30):
        harness.add(*KEYS, *KEYS)
    with poisoned_relays(harness, broker, 2, role) as crash_log:
        wait_until(
            lambda: harness.scalar("SELECT COUNT(*) FROM pillarbox_parked WHERE state = 'DEAD'"), 60, "the dead letter"
        )
        wait_until(lambda: harness.scalar("SELECT COUNT(*) FROM pillarbox_ready") == 0, 30, "the other events")
        harness.add(*KEYS)
        wait_until(lambda: harness.scalar("SELECT COUNT(*) FROM pillarbox_ready") == 0, 10, "the new events")
        crashes = crash_log.read_text().count("died")
    print(f"{crashes} relays crashed")
    assert 3 <= crashes <= 10
    parked_events = "FROM pillarbox_parked p JOIN pillarbox_event e ON e.id = p.id"
    dead = harness.rows(f"SELECT e.payload, p.error {parked_events} WHERE p.state = 'DEAD'")
    assert [bytes(payload) for payload, _ in dead] == [b"poison"]
    assert "crash-loop" in dead[0][1]
    held = harness.rows(f"SELECT e.event_key {parked_events} WHERE p.state = 'HELD'")
    assert {key for (key,) in held} == {"k3"}  # held until an operator handles the dead letter
    assert harness.sent() + len(held) + 1 == harness.scalar("SELECT COUNT(*) FROM pillarbox_event")
    _assert_in_order(harness, broker)


def _park_the_poison(harness: RelayHarness, broker: str) -> None:
    """Have the poison event rejected once, so that it waits for a retry with another event held behind it."""
    harness.add("k3", payload=b"poison")
    harness.add("k3")
    with relay(harness.url, broker, LEASE, "harmless", harmless=True).running():
        wait_until(
            lambda: harness.scalar("SELECT COUNT(*) FROM pillarbox_parked WHERE state IN ('RETRY', 'HELD')") == 2, 20
        )


def _assert_in_order(harness: RelayHarness, broker: str) -> None:
    row_ids = dict(harness.rows("SELECT event_id, id FROM pillarbox_event"))
    first_copies: dict[str | None, dict[int, None]] = {}
    with Topics(broker) as topics:
        for record in topics.records(harness.destination):
            headers = dict(record.headers)
            first_copies.setdefault(record.key, {}).setdefault(row_ids[headers["id"]])
    for key, ids in first_copies.items():
        assert list(ids) == sorted(ids), key
