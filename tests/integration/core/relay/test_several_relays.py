"""Several relays together: a restart with the same ID, a duplicate ID, and a relay without a partition."""

import threading
import time

import pytest

from pillarbox.core.relay.runner import RelayRunner
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.errors import DuplicateRelayIdError
from pillarbox.events.partitions import PARTITIONS
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.relay.process_harness import RelayHarness
from tests.support.relay.running import running_relay, settings
from tests.support.store.harness import ManualRelay

pytestmark = pytest.mark.matrix("each_case")

LEASE = 2.0


def store(harness: RelayHarness, name: str, lease: float = 60.0) -> SqlStore:
    return SqlStore(create_own_engine(harness.database.url, pool_size=2), relay_id=name, lease=lease)


def test_relay_restarted_with_the_same_id_takes_over_when_the_leases_expire(
    harness: RelayHarness, broker: MemoryPublisher
) -> None:
    crashed = ManualRelay(store(harness, "a", LEASE), LEASE).enter()
    assert len(crashed.owned) == PARTITIONS
    lease_end = harness.scalar("SELECT MIN(leased_until) FROM pillarbox_partition")
    harness.add("k")
    with running_relay(harness.database.url, broker, "a", lease=LEASE) as restarted:
        wait_until(lambda: harness.sent() == 1 and restarted.stats.partitions == PARTITIONS, 20)
        time.sleep(LEASE * 2)  # long enough to be wrongly detected as a duplicate
        harness.add("k")
        wait_until(lambda: harness.sent() == 2, 20)
    assert harness.scalar("SELECT MIN(sent_at) FROM pillarbox_receipt") >= lease_end
    crashed.store.close()


def test_second_running_relay_with_the_same_id_exits_and_the_first_continues(
    harness: RelayHarness, broker: MemoryPublisher
) -> None:
    with running_relay(harness.database.url, broker, "a", lease=LEASE) as first:
        wait_until(lambda: first.stats.partitions == PARTITIONS)
        with (
            pytest.raises(DuplicateRelayIdError) as error,
            running_relay(harness.database.url, broker, "a", lease=LEASE),
        ):
            wait_until(
                lambda: sum(thread.name == "relay-a" for thread in threading.enumerate()) == 1,
                30,
                "the duplicate to exit",
            )
        assert error.value.code == "PB-034"
        harness.add("k")
        wait_until(lambda: harness.sent() == 1)
        assert first.stats.partitions == PARTITIONS
        assert first.stats.revoked == 0


def test_relay_without_a_partition_exits_when_the_whole_outbox_is_empty(
    harness: RelayHarness, broker: MemoryPublisher
) -> None:
    harness.add("k")
    owner = ManualRelay(store(harness, "a")).enter()
    for number in range(1, PARTITIONS):  # one relay for each partition, so that the last one by name has none
        harness.execute(
            "INSERT INTO pillarbox_relay (relay_id, alive_until, lease_ms, wants_partitions, version, host, started_at)"
            f" SELECT 'b{number:02d}', alive_until, lease_ms, wants_partitions, version, host, started_at"
            " FROM pillarbox_relay"
            " WHERE relay_id = 'a'"
        )
    last = RelayRunner(store(harness, "z"), broker, settings(60.0))
    thread = threading.Thread(target=lambda: last.run(until_empty=True), daemon=True)
    thread.start()
    wait_until(
        lambda: (
            last.health().details["partitions_entitled"] == 0
            and harness.scalar("SELECT COUNT(*) FROM pillarbox_relay") == PARTITIONS + 1
        )
    )
    thread.join(1.5)
    assert thread.is_alive()
    assert last.stats.partitions == 0
    harness.execute("DELETE FROM pillarbox_ready")  # as if its owner had sent it
    thread.join(10)
    assert not thread.is_alive()
    assert harness.owned_by("a") == PARTITIONS
    owner.store.close()
