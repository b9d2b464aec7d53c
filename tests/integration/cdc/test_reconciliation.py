"""Events without ready rows or receipts can be found, reconciled and requeued like any other event."""

from pathlib import Path

import pytest

from pillarbox import relay_for
from pillarbox.config import Config
from pillarbox.ops import requeue
from pillarbox.ops.find import find
from pillarbox.ops.reconcile import Scope, reconcile
from pillarbox.ops.reconcile.discrepancies import read_file
from pillarbox.ops.sql.events import EventFilter
from pillarbox.ops.trace import trace
from pillarbox.wiring.systems import open_systems
from tests.integration.cdc.harness import CdcHarness


@pytest.mark.matrix("each_case")
def test_event_waiting_in_the_log_is_not_an_orphan_and_a_lost_event_within_a_range_is_requeued(
    harness: CdcHarness, tmp_path: Path
) -> None:
    broker, report_file = f"database+sqlite:///{tmp_path / 'log.db'}", tmp_path / "found"
    harness.add(3)
    harness.drain()  # to another broker
    harness.sql("DELETE FROM outbox_state")  # so that the next broker is accepted
    harness.add(2)
    with open_systems({"outbox": Config(database=harness.url, broker=broker)}, timeout=60) as systems:
        tables = systems.outboxes[0].transactions
        deliveries = find(tables, EventFilter()).deliveries
        assert [delivery.state for delivery in deliveries] == ["PENDING", "PENDING", "SENT", "SENT", "SENT"]
        assert trace(systems, deliveries[-1].event.event_id).verdict.name == "sent"
        assert not any(requeue.find_orphans(tables))
        relay_for(harness.url, broker).run(until_empty=True)
        assert reconcile(systems, Scope(), report_file).found == {"lost": 3}

        middle = [*read_file(report_file)][1:2]
        assert requeue.requeue(tables, requeue.find_listed(tables, middle), by="ann", reason="").requeued == 1
        assert harness.states() == {"SENT": 4, "RETRY": 1}
        relay_for(harness.url, broker).run(until_empty=True)
        assert reconcile(systems, Scope()).found == {"lost": 2}
