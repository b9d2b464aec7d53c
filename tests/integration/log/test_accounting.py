"""Events without rows of their own are found, reconciled and requeued like any others."""

from pathlib import Path

from pillarbox import relay_for
from pillarbox.config import Config
from pillarbox.ops import requeue
from pillarbox.ops.discrepancies import read_file
from pillarbox.ops.find import Query, find
from pillarbox.ops.reconcile import Scope, reconcile
from pillarbox.ops.trace import trace
from pillarbox.places import open_places
from pillarbox.store.log.switching import use_log
from tests.integration.log.world import World, world_at


def test_what_waits_in_the_log_is_no_orphan_and_a_loss_within_a_range_is_sent_again(
    world: World, tmp_path: Path
) -> None:
    broker, file = f"embedded:///{tmp_path / 'log.db'}", tmp_path / "found"
    world.add(3)
    world.drain()  # to another broker
    world.add(2)
    with open_places({"outbox": Config(database=world.url, broker=broker)}, deadline=60) as places:
        tables = places.outboxes[0].tables
        found = find(tables, Query()).deliveries
        assert [one.state for one in found] == ["PENDING", "PENDING", "SENT", "SENT", "SENT"]
        assert trace(places, found[-1].event.event_id).verdict.name == "sent"
        assert not any(requeue.orphans(tables))
        relay_for(world.url, broker).run(until_empty=True)
        assert reconcile(places, Scope(), file).found == {"lost": 3}

        middle = [*read_file(file)][1:2]
        assert requeue.requeue(tables, requeue.listed(tables, middle), by="ann", reason="").requeued == 1
        assert world.states() == {"SENT": 4, "RETRY": 1}
        relay_for(world.url, broker).run(until_empty=True)
        assert reconcile(places, Scope()).found == {"lost": 2}


def test_without_a_table_nothing_is_called_a_ghost(postgres_url: str, tmp_path: Path) -> None:
    broker = f"embedded:///{tmp_path / 'log.db'}"
    with world_at(postgres_url, log=False) as world:
        use_log(world.engine, table=False)
        world.add(2)
        relay_for(world.url, broker).run(until_empty=True)
    with open_places({"outbox": Config(database=postgres_url, broker=broker)}, deadline=60) as places:
        report = reconcile(places, Scope(topics=("orders",)))
        assert trace(places, "0" * 32).verdict.name == "unknown"
    assert (report.read, report.found) == ({"broker": 2}, {})
    assert any("--no-table" in gap.reason for gap in report.gaps)
