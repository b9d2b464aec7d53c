"""Canceling, redirecting and erasing while a relay reads the transaction log."""

from datetime import UTC, datetime, timedelta

import pytest

from pillarbox import Event
from pillarbox.db.connections.transactions import Transactions
from pillarbox.errors import UnsentEventsError
from pillarbox.ops.erase import Erasure
from pillarbox.ops.redirect import Redirect
from tests.integration.cdc.harness import CdcHarness, findings
from tests.integration.ops.events import reject_misspelled
from tests.waiting import wait_until

pytestmark = pytest.mark.matrix("each_case")


def test_redirected_events_arrive_before_newer_events_from_the_log(harness: CdcHarness) -> None:
    harness.broker.answer = reject_misspelled
    harness.add(5, to="ordres")
    with harness.relay().started():
        wait_until(lambda: harness.count("outbox_parked") == 5)
        assert Redirect("ordres", "orders", "ann", "typo").run(Transactions(harness.engine)) == 5
        harness.add(5)
        wait_until(lambda: harness.states() == {"SENT": 10})
    harness.assert_all_arrived_in_order()


def test_an_event_in_the_log_can_be_erased_only_after_it_is_published(harness: CdcHarness) -> None:
    event = Event(b"1", type="t", content_type="text/plain", aggregate=("user", 7))
    with harness.app.begin() as connection:
        harness.outbox.add(connection, event, "orders", available_at=datetime.now(UTC) + timedelta(days=1))
        harness.outbox.add(connection, event, "orders")
    erasure, transactions = Erasure("user", "7", "ann", "request", cancel_unsent=True), Transactions(harness.engine)
    with pytest.raises(UnsentEventsError, match="transaction log"):
        erasure.find(transactions)
    harness.drain()
    erasure.erase_outbox(transactions, erasure.find(transactions))

    assert harness.drain() == [1]
    assert harness.states() == {"CANCELED": 1, "SENT": 1}
    assert findings(harness).keys() <= {"no-relay", "log-failover"}
