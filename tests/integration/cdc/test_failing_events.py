"""Failing events from the transaction log delay only their keys."""

import pytest

from pillarbox import Event
from pillarbox.brokers.publishing import Outcome
from tests.integration.cdc.harness import CdcHarness
from tests.unit.relay.test_failing_events import ERROR, RESET
from tests.waiting import wait_until


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(("failure", "count"), [(ERROR, 1_000), (RESET, 50)], ids=["error", "reset"])
def test_failing_events_do_not_block_other_keys(harness: CdcHarness, failure: Outcome, count: int) -> None:
    harness.broker.answer = lambda message: failure if message.event_type == "bad" else None
    with harness.app.begin() as connection:
        harness.outbox.add_all(connection, [Event(0, type="bad", key=str(key)) for key in range(count)], "orders")
    with harness.relay(lease=60, probe_interval=0.1).started() as relay:
        wait_until(lambda: relay.stats.retried > 3, 60)
        for key in "abcde":
            harness.add(3, key)
        wait_until(lambda: relay.stats.sent == 15, 300, lambda: f"{relay.stats}")
    harness.broker.arrived = [message for message in harness.broker.arrived if message.event_type != "bad"]
    harness.assert_all_arrived_in_order()
