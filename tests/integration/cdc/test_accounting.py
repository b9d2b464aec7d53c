"""Events without rows of their own are found, reconciled and requeued like any others."""

from pathlib import Path

from pillarbox import relay_for
from pillarbox.config import Config
from pillarbox.ops import requeue
from pillarbox.ops.find import find
from pillarbox.ops.reconcile import Scope, reconcile
from pillarbox.ops.reconcile.discrepancies import read_file
from pillarbox.ops.sql.events import EventFilter
from pillarbox.ops.trace import trace
from pillarbox.ops_factory import open_systems
from tests.integration.cdc.world import World


def test_what_waits_in_the_log_is_no_orphan_and_a_loss_within_a_range_is_sent_again(
    world: World, tmp_path: Path
) -> None:
    broker, file = f"embedded:///{tmp_path / 'log.db'}", tmp_path / "found"
    world.add(3)
    world.drain()  # to another broker
    world.sql("DELETE FROM outbox_incident WHERE kind = 'broker'")  # so that the next broker is accepted
    world.add(2)
    with open_systems({"outbox": Config(database=world.url, broker=broker)}, deadline=60) as places:
        tables = places.outboxes[0].tables
        found = find(tables, EventFilter()).deliveries
        assert [one.state for one in found] == ["PENDING", "PENDING", "SENT", "SENT", "SENT"]
        assert trace(places, found[-1].event.event_id).verdict.name == "sent"
        assert not any(requeue.find_orphans(tables))
        relay_for(world.url, broker).run(until_empty=True)
        assert reconcile(places, Scope(), file).found == {"lost": 3}

        middle = [*read_file(file)][1:2]
        assert requeue.requeue(tables, requeue.find_listed(tables, middle), by="ann", reason="").requeued == 1
        assert world.states() == {"SENT": 4, "RETRY": 1}
        relay_for(world.url, broker).run(until_empty=True)
        assert reconcile(places, Scope()).found == {"lost": 2}
