"""The events of a misspelled destination are redirected in order."""

import pytest

from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.core.relay.repair import redirect
from pillarbox.core.relay.repair.redirect import Redirect
from pillarbox.db.connections.transactions import Transactions
from pillarbox.ops.dashboard import audit
from pillarbox.ops.status.monitor import Monitor
from pillarbox_lab.conformance.store_harness import hold_on, park
from services.waiting import wait_until
from tests.support.ops.repairs import TOMORROW, add, arrived, reject_misspelled, relay, statuses
from tests.support.outbox.sql_outbox import SqlOutbox

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

FIX = Redirect("ordres", "orders", "ann", "typo")


def test_status_mentions_redirect_although_it_knows_no_similar_name(outbox: SqlOutbox) -> None:
    add(outbox, "1", to="ordres")
    relay(outbox, MemoryPublisher(reject_misspelled)).run(until_empty=True)
    (finding,) = (f for f in Monitor(outbox.engine).status().findings if f.cause == "destination-missing")
    assert "`pillarbox redirect WRONG RIGHT" in finding.advice


def test_status_suggests_the_name_and_the_events_arrive_in_order_before_newer_ones(
    outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redirect, "BATCH_SIZE", 2)
    broker, transactions = MemoryPublisher(reject_misspelled), Transactions(outbox.engine)
    add(outbox, "0")
    add(outbox, "1", "2", to="ordres")
    add(outbox, "3", to=["audit", "ordres"])
    relay(outbox, broker).run(until_empty=True)
    add(outbox, "4", to="ordres")
    add(outbox, "5")
    add(outbox, "6", to="ordres", available_at=TOMORROW)
    (finding,) = (f for f in Monitor(outbox.engine).status().findings if f.cause == "destination-missing")
    assert "Did you mean 'orders'?" in finding.advice
    assert finding.commands[0] == "pillarbox redirect ordres orders --reason TEXT"

    assert (FIX.count(transactions), FIX.run(transactions), FIX.run(transactions)) == (5, 5, 0)
    relay(outbox, broker).run(until_empty=True)
    assert statuses(outbox)[-1] == "SCHEDULED"
    outbox.advance_time(2 * 86_400)
    relay(outbox, broker).run(until_empty=True)

    assert (arrived(broker), arrived(broker, "audit")) == ([*"0123456"], ["3"])
    assert outbox.rows("SELECT * FROM pillarbox_hold") == []
    (entry,) = audit.merge_entries(transactions.read(audit.read_outbox_entries))
    assert (entry.action, entry.subject, entry.by, entry.count) == ("redirect", "ordres → orders", "ann", 5)


@pytest.mark.long
def test_a_running_relay_publishes_the_redirected_events(outbox: SqlOutbox) -> None:
    broker = MemoryPublisher(reject_misspelled)
    for user in range(4):
        add(outbox, *(f"{user}.{number}" for number in range(5)), user=user, to="ordres")
    with relay(outbox, broker).running():
        wait_until(lambda: set(statuses(outbox)) <= {"RETRY", "HELD"})
        assert FIX.run(Transactions(outbox.engine)) == 20
        for user in range(4):
            add(outbox, f"{user}.5", user=user)
        wait_until(lambda: set(statuses(outbox)) == {"SENT"})
    for user in range(4):
        assert [text for text in arrived(broker) if text[0] == str(user)] == [f"{user}.{n}" for n in range(6)]


def test_a_failure_that_was_in_flight_cannot_undo_the_redirect(outbox: SqlOutbox) -> None:
    add(outbox, "1", "2", to="ordres")
    manual = outbox.relay()
    first, second = manual.read()
    manual.settle(parked=[park(first, "DEAD"), park(second, "HELD")], holds=[hold_on(first, "dead")])
    assert FIX.run(Transactions(outbox.engine)) == 2
    assert manual.settle(parked_again=[park(first, "DEAD")], holds=[hold_on(first, "dead")]).lost
    manual.leave()
    relay(outbox, broker := MemoryPublisher()).run(until_empty=True)
    assert arrived(broker) == ["1", "2"]
