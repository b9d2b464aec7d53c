"""Another relay takes over the partitions of a relay that is killed or stopped, and of no other relay."""

import signal
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, closing
from pathlib import Path

import pytest

from pillarbox import RelaySettings, relay_for
from pillarbox.events.partitions import PARTITIONS
from services.access import fresh_database, wait_for_removals
from services.own_mysql import own_mysql
from services.own_postgres import own_postgres
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.cli.processes import Started
from tests.support.deadlines import FOREVER
from tests.support.relay.process_harness import KEYS, RelayHarness
from tests.support.relay.running import RETRY, find_delivery_problems, running

pytestmark = pytest.mark.matrix("each_case")

HALF = PARTITIONS // 2


@pytest.fixture(params=["mysql", pytest.param("postgres", marks=pytest.mark.long)])
def harness(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RelayHarness]:
    with closing(RelayHarness(request.getfixturevalue(f"{request.param}_url"), "orders", tmp_path)) as harness:
        yield harness


def relay(harness: RelayHarness, name: str, lease: float = FOREVER) -> AbstractContextManager[Started]:
    return harness.relay(name, f"database+sqlite:///{harness.folder / 'log.db'}", lease=lease, timeout=20.0)


@pytest.mark.long
def test_takeover_does_not_wait_for_the_lease_after_a_kill_a_restart_or_a_clean_stop(harness: RelayHarness) -> None:
    with relay(harness, "a") as a, relay(harness, "b") as b, harness.load(0.05):
        wait_until(lambda: harness.owned_by("a") == harness.owned_by("b") == HALF and harness.sent() > 20, 60)
        a.process.kill()
        wait_until(lambda: harness.owned_by("b") == PARTITIONS, 30, "the takeover")
        with relay(harness, "c") as c:
            wait_until(lambda: harness.owned_by("c") == HALF, 30, "sharing again")
            c.process.send_signal(signal.SIGTERM)
            wait_until(lambda: harness.owned_by("b") == PARTITIONS, 20, "the handover")
            assert c.ended(10).code == 0
        assert "relay a has crashed" in b.err
    harness.add(*KEYS)
    with relay(harness, "b"):  # The first relay "b" was killed at the end of the block.
        wait_until(lambda: harness.waiting() == 0, 30, "an empty outbox")


@pytest.mark.long
@pytest.mark.services
@pytest.mark.parametrize("outage", [0, 10], ids=["short", "longer-than-the-lease"])
@pytest.mark.parametrize("start_server", [own_postgres, own_mysql])
def test_database_restart_causes_no_takeover(start_server, outage: int, tmp_path: Path) -> None:  # type: ignore[no-untyped-def]
    with (
        start_server() as server,
        ExitStack() as before_the_server_stops,
        fresh_database(server.url) as url,
        closing(RelayHarness(url, "orders", tmp_path)) as harness,
        relay(harness, "a", lease=8) as a,
        relay(harness, "b", lease=8) as b,
        harness.load(0.05),
    ):
        before_the_server_stops.callback(wait_for_removals)
        wait_until(lambda: harness.owned_by("a") == harness.owned_by("b") == HALF and harness.sent() > 20, 60)
        before = harness.partitions()
        server.kill()
        time.sleep(outage)
        server.start()
        sent = harness.sent()
        wait_until(lambda: harness.sent() > sent + 500 and harness.waiting() < 20, 60, "both relays to publish again")
        assert harness.partitions() == before
        assert "crashed" not in a.err + b.err


@pytest.mark.long
def test_relay_keeps_its_leases_while_the_broker_needs_longer_than_a_lease(harness: RelayHarness) -> None:
    class SlowPublisher(MemoryPublisher):
        def publish(self, messages, unordered=()):  # type: ignore[no-untyped-def]
            time.sleep(7)
            return super().publish(messages, unordered)

    broker = SlowPublisher()
    settings = RelaySettings(lease=3, broker_timeout=20, poll_max=0.1, retry=RETRY)
    first, second = (relay_for(harness.url, broker, settings) for _ in range(2))
    with running(first, "a"), running(second, "b"):
        wait_until(lambda: first.stats.partitions == second.stats.partitions == HALF, 30)
        before = harness.partitions()
        harness.add(*KEYS)
        wait_until(lambda: harness.waiting() == 0, 60)
        assert harness.partitions() == before
    assert len(broker.arrived) == len(KEYS)
    assert find_delivery_problems(harness, broker) == []
