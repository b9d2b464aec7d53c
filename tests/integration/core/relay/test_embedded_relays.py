"""Relays inside an application: one is active, the others are on standby, and all give way to a standalone relay."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest
from sqlalchemy import make_url

from pillarbox import Relay, RelaySettings, relay_for
from pillarbox.ops.doctor.sql.connection_estimate import estimate_for_relays
from pillarbox.support.process.cpu_budget import CpuBudget
from pillarbox_lab.proxy import FaultProxy
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.databases.mysql_sessions import list_other_sessions
from tests.support.relay.failures import key_in_partition
from tests.support.relay.outbox_forms import OutboxForm
from tests.support.relay.outbox_forms import form as form
from tests.support.relay.process_harness import KEYS, RelayHarness
from tests.support.relay.running import find_delivery_problems, running
from tests.support.servers.own_pgbouncer import own_pgbouncer

PARTITIONS = 16
ONLY_EVENTS = OutboxForm("only-events")


class Worker(NamedTuple):
    relay: Relay
    stop: Callable[[], None]

    def is_standby(self) -> bool:
        return self.relay.health().details["state"] == "standby"

    def owns_everything(self) -> bool:
        return self.relay.stats.partitions == PARTITIONS


Start = Callable[..., Worker]


@pytest.fixture
def start(harness: RelayHarness, broker: MemoryPublisher) -> Iterator[Start]:
    """Start an embedded relay, and wait until it has registered."""
    with ExitStack() as workers:

        def start(
            publisher: MemoryPublisher = broker, url: str = harness.url, form: OutboxForm = ONLY_EVENTS, **settings: Any
        ) -> Worker:
            stack = workers.enter_context(ExitStack())
            relay = form.apply(relay_for(url, publisher, RelaySettings(**settings)))
            stack.enter_context(relay.running())
            wait_until(lambda: relay.health().details["moved_seconds_ago"] is not None)
            return Worker(relay, stack.close)

        yield start


def count_connections(harness: RelayHarness) -> int:
    """Count the connections to the database, except the test's own."""
    harness.database.engine.dispose()
    if harness.url.startswith("postgresql"):
        return int(harness.scalar("SELECT COUNT(*) - 1 FROM pg_stat_activity WHERE datname = current_database()"))
    with harness.database.engine.connect() as connection:
        return len(list_other_sessions(connection))


@pytest.mark.matrix("once")
def test_each_standby_is_ready_and_keeps_one_connection(harness: RelayHarness, start: Start) -> None:
    active, *standbys = [start() for _ in range(6)]
    wait_until(active.owns_everything)
    assert all(worker.is_standby() and worker.relay.health().ready for worker in standbys)
    wait_until(lambda: count_connections(harness) <= 4 + len(standbys), 20)
    with harness.database.engine.connect() as connection:
        assert estimate_for_relays(connection) == 5 + len(standbys)

    for worker in (*standbys, active):
        worker.stop()
    wait_until(lambda: count_connections(harness) == harness.scalar("SELECT COUNT(*) FROM pillarbox_relay") == 0, 20)


@pytest.mark.parametrize("database_name", ["postgres", "mysql", "sqlite"], indirect=True)
@pytest.mark.matrix("once")
def test_embedded_relays_give_way_while_a_standalone_relay_runs(
    harness: RelayHarness, broker: MemoryPublisher, start: Start, form: OutboxForm
) -> None:
    harness.destination = form.destination
    workers = [start(form=form), start(form=form)]
    standalone = form.apply(relay_for(harness.url, broker))
    with harness.load(0.05):
        wait_until(lambda: workers[0].relay.stats.sent)
        with running(standalone, "standalone"):
            wait_until(lambda: standalone.stats.partitions == PARTITIONS and standalone.stats.sent)
            wait_until(lambda: all(worker.is_standby() for worker in workers))
        wait_until(workers[1].owns_everything)
        workers[1].stop()
        wait_until(workers[0].owns_everything)
    wait_until(lambda: harness.waiting() == 0)
    assert find_delivery_problems(harness, broker) == []
    assert len(broker.arrived) == harness.sent(), "a handover caused duplicates"


@pytest.mark.long
def test_a_standby_replaces_a_relay_that_alone_cannot_reach_the_broker(
    harness: RelayHarness, start: Start, form: OutboxForm
) -> None:
    harness.destination = form.destination
    unreachable = MemoryPublisher()
    unreachable.down = True
    first, _ = start(unreachable, form=form), start(form=form)
    harness.add(*KEYS)
    wait_until(lambda: harness.sent() == len(KEYS) and first.is_standby(), 30)
    assert first.relay.health().ready


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_relays_do_not_take_turns_while_none_reaches_the_broker_of_a_task(harness: RelayHarness, start: Start) -> None:
    """The second relay publishes events, but that must not count as evidence that it can replace the first one."""
    unreachable = MemoryPublisher()
    unreachable.down = True
    tasks = OutboxForm("tasks")
    workers = [start(unreachable, form=tasks), start(unreachable, form=tasks)]

    harness.destination = tasks.destination
    harness.add(key_in_partition(0))  # Otherwise, the first relay would keep this partition.
    harness.destination = "orders"
    with harness.load(0.05):
        wait_until(lambda: all(worker.relay.stats.sent and not worker.relay.broker_reachable for worker in workers), 30)
        sent = workers[1].relay.stats.sent
        wait_until(lambda: workers[1].relay.stats.sent > sent + 100, 60)  # This spans a few elections.

        assert [worker.relay.stats.acquired for worker in workers] == [PARTITIONS, PARTITIONS // 2]


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
@pytest.mark.parametrize("cut_off_hosts", ["aaa", pytest.param("aabb", marks=pytest.mark.long)])
def test_a_host_that_reaches_the_broker_takes_over_from_hosts_that_do_not(
    harness: RelayHarness, start: Start, cut_off_hosts: str, form: OutboxForm
) -> None:
    harness.destination = form.destination
    for host in cut_off_hosts:
        unreachable = MemoryPublisher()
        unreachable.down = True
        with patch("socket.gethostname", return_value=host):
            start(unreachable, form=form, lease=6)
    connected = start(form=form, lease=6)
    harness.add(*KEYS)
    wait_until(lambda: harness.sent() == len(KEYS) and connected.owns_everything(), 60)


def test_relays_with_the_wrong_broker_do_not_keep_a_correct_one_on_standby(harness: RelayHarness, start: Start) -> None:
    class OtherPublisher(MemoryPublisher):
        capabilities = MemoryPublisher.capabilities._replace(scheme="other")

    first = start()
    wait_until(first.owns_everything)
    wrong, correct = [start(OtherPublisher()) for _ in range(2)], start()
    first.stop()
    wait_until(lambda: correct.owns_everything() and wrong[0].is_standby(), 30)
    assert wrong[1].relay.health().details["state"] == "wrong-broker"


@pytest.mark.long
def test_no_standby_takes_over_after_a_database_outage(harness: RelayHarness, start: Start) -> None:
    url = make_url(harness.url)
    with FaultProxy(url.host or "", url.port or 0) as proxy:
        active, *standbys = [start(url=proxy.through(harness.url), lease=6) for _ in range(4)]
        wait_until(active.owns_everything)
        before = harness.partitions()
        proxy.refuse()
        proxy.cut()
        time.sleep(7)  # All registrations expire.
        assert not any(worker.relay.health().ready for worker in standbys)
        proxy.heal()
        harness.add(*KEYS)
        wait_until(lambda: harness.waiting() == 0 and all(worker.is_standby() for worker in standbys))
        assert harness.partitions() == before
        wait_until(lambda: count_connections(harness) <= 5 + len(standbys), 20)


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_a_standby_takes_over_behind_a_pooler(harness: RelayHarness, start: Start) -> None:
    with own_pgbouncer(harness.url) as url:
        first, second = start(url=url), start(url=url)
        assert second.is_standby()
        first.stop()
        wait_until(second.owns_everything)
        second.stop()


@pytest.mark.long
def test_only_an_embedded_relay_publishes_a_backlog_in_small_batches_with_pauses(
    harness: RelayHarness, broker: MemoryPublisher, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    budget, pauses = CpuBudget(0.01), list[float]()
    monkeypatch.setattr(budget, "pause", lambda: pauses.append(budget.pause_seconds()))
    monkeypatch.setattr("pillarbox.core.relay.runner.EMBEDDED_RELAYS", budget)
    harness.add(*["key"] * 1000)
    relay_for(harness.url, broker).run(until_empty=True)
    assert broker.calls < 5
    assert not pauses
    broker.calls = 0

    harness.add(*["key"] * 1000)
    start()
    wait_until(lambda: harness.waiting() == 0)
    assert broker.calls >= 5
    assert any(pauses)
