"""A relay that is frozen for longer than its lease settles nothing when it resumes, and order is kept."""

import json
import os
import re
import signal
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

from pillarbox.db.connections.engines import Timeouts
from pillarbox.events.partitions import PARTITIONS, hash_of, partition_of
from services.access import bootstrap_of
from services.waiting import wait_until
from tests.support.cli.processes import Started
from tests.support.relay.order import find_violations, in_topic
from tests.support.relay.process_harness import RelayHarness

pytestmark = pytest.mark.matrix("each_case")

LEASE, TIMEOUT = 3.0, 1.4
SESSION_TIMEOUT = Timeouts().for_lease(LEASE).idle or 0
"""Seconds. A relay that is frozen inside a transaction keeps its row locks until the server closes its session."""


@pytest.fixture(params=["mysql", "postgres"])
def harness(request: pytest.FixtureRequest, make_topic: Callable[..., str], tmp_path: Path) -> Iterator[RelayHarness]:
    harness = RelayHarness(request.getfixturevalue(f"{request.param}_url"), make_topic(6), tmp_path)
    yield harness
    harness.close()


class OwnerHistory:
    """Records every partition owner that it observes, by partition and fencing token."""

    def __init__(self, harness: RelayHarness) -> None:
        self.owners: dict[tuple[int, int], set[str]] = defaultdict(set)
        self._harness = harness

    def shares(self, *names: str) -> bool:
        """Return whether these relays own all partitions in equal shares."""
        partitions = self._harness.partitions()
        for partition in partitions:
            if partition.owner:
                self.owners[partition.number, partition.token].add(partition.owner)
        counts = [sum(partition.owner == name for partition in partitions) for name in names]
        return sum(counts) == PARTITIONS and max(counts) - min(counts) <= 1


@contextmanager
def delayed_renewal(harness: RelayHarness) -> Iterator[None]:
    """Keep the relay "a" in a transaction that renews its leases.

    On PostgreSQL, a working relay settles and renews with single statements. It needs a transaction to renew only if
    it must also register again.
    """
    renewals = (
        "SELECT wait_event_type FROM pg_stat_activity WHERE datname = current_database() AND state = 'active'"
        " AND starts_with(query, 'UPDATE pillarbox_partition SET leased_until')"
    )
    with harness.database.engine.begin() as connection:
        connection.exec_driver_sql(
            "SELECT 1 FROM pillarbox_partition WHERE owner = 'a' ORDER BY partition_no LIMIT 1 FOR UPDATE"
        )
        harness.execute("DELETE FROM pillarbox_relay WHERE relay_id = 'a'")
        wait_until(lambda: ("Lock",) in harness.rows(renewals), 10, "a renewal of the leases")
        yield
    wait_until(lambda: not harness.rows(renewals), 10, "the end of the renewal's statement")


def freeze(relay: Started, harness: RelayHarness, *, inside_transaction: bool) -> None:
    """Stop the relay's process at a moment when it holds, or does not hold, a lock on one of its partitions."""
    is_postgres = harness.database.engine.dialect.name == "postgresql"

    def frozen_at_that_moment() -> bool:
        with delayed_renewal(harness) if inside_transaction and is_postgres else nullcontext():
            relay.process.send_signal(signal.SIGSTOP)
            os.waitpid(relay.process.pid, os.WUNTRACED)
        numbers = [str(partition.number) for partition in harness.partitions() if partition.owner == "a"]
        sql = f"SELECT 1 FROM pillarbox_partition WHERE partition_no IN ({', '.join(numbers)}) FOR UPDATE SKIP LOCKED"
        if (len(harness.rows(sql)) < len(numbers)) == inside_transaction:
            return True
        relay.process.send_signal(signal.SIGCONT)
        return False

    wait_until(frozen_at_that_moment, 30, "freezing the relay")


@pytest.mark.parametrize(
    "inside_transaction", [False, pytest.param(True, marks=pytest.mark.long)], ids=["idle", "inside_transaction"]
)
def test_relay_that_resumes_after_its_lease_expired_is_fenced_and_rejoins(
    harness: RelayHarness, kafka_url: str, inside_transaction: bool
) -> None:
    """One of three relays is frozen. No token may have two owners, and Kafka must have every event in order."""
    history = OwnerHistory(harness)

    def relay(name: str):  # type: ignore[no-untyped-def]
        return harness.relay(name, kafka_url, lease=LEASE, timeout=TIMEOUT)

    with relay("a") as a, relay("b") as b, relay("c") as c, harness.load() as load:
        wait_until(lambda: history.shares("a", "b", "c") and harness.sent() > 100, 30, "sharing by three")
        before = {partition.number: partition.token for partition in harness.partitions() if partition.owner == "a"}
        freeze(a, harness, inside_transaction=inside_transaction)
        wait_until(lambda: history.shares("b", "c"), LEASE + SESSION_TIMEOUT + 30, "the takeover")
        (taken_over,) = harness.rows("SELECT MAX(id), MAX(sent_at) FROM pillarbox_receipt")
        wait_until(lambda: harness.sent() > taken_over[0] / 2)
        a.process.send_signal(signal.SIGCONT)
        a.wait_for("no longer belong to this relay")
        wait_until(lambda: history.shares("a", "b", "c"), 60, "joining again")
        load.stop()
        wait_until(lambda: harness.waiting() == 0, 30, "an empty outbox")
        for process in (a, b, c):
            process.process.send_signal(signal.SIGTERM)
        reports = [json.loads(process.ended(20).out) for process in (a, b, c)]

    assert find_violations(harness, in_topic(bootstrap_of(kafka_url), harness.destination)) == []
    assert all(len(owners) == 1 for owners in history.owners.values()), history.owners
    assert reports[0]["revoked"] == len(before)
    assert [report["dead"] for report in reports] == [0, 0, 0]
    # The other relays release a share as soon as they see "a" again, which can be before "a" has looked up the owners.
    lines = re.findall(r"partitions ([\d, ]+) no longer have an owner", a.err)
    # Two threads of "a" can each look them up, so a partition may be logged first with an owner and then without one.
    losses = _logged_losses(a.err)
    released = {int(number) for line in lines for number in line.split(", ")} - losses.keys()
    assert losses == {number: (before[number], before[number] + 1) for number in before.keys() - released}
    assert _settled_by_a_stale_owner(harness, before, taken_over[1]) == []


def _logged_losses(log: str) -> dict[int, tuple[int, int]]:
    """Parse the log into a mapping from each lost partition to the old and the new fencing token."""
    pattern = r"partition (\d+) was taken over: this relay had token (\d+), and [bc] now has token (\d+)"
    return {int(number): (int(own), int(other)) for number, own, other in re.findall(pattern, log)}


def _settled_by_a_stale_owner(harness: RelayHarness, before: dict[int, int], since: object) -> list[tuple[int, int]]:
    """Return the partition and token of each receipt that the frozen relay wrote after the takeover."""
    sql = (
        "SELECT e.event_key, r.token FROM pillarbox_receipt r JOIN pillarbox_event e ON e.id = r.id"
        " WHERE r.relay = 'a' AND r.sent_at > %s"
    )
    with harness.database.engine.connect() as connection:
        rows = connection.exec_driver_sql(sql, (since,)).all()
    return [lease for key, token in rows if (lease := (partition_of(hash_of(key)), token)) in before.items()]
