"""The figures that metrics show, on every database."""

from pillarbox.db.transactions import Transactions
from pillarbox.ops.sql.facts import read_backlog
from pillarbox_lab.conformance.store_harness import event, park
from tests.sql_outbox import SqlOutbox


def test_an_empty_outbox_has_no_oldest_event(outbox: SqlOutbox) -> None:
    found = Transactions(outbox.engine).read(read_backlog)
    assert (dict(found.states), found.oldest_age) == ({"READY": 0}, None)


def test_ready_retry_and_dead_are_counted_and_what_waits_has_an_age(outbox: SqlOutbox) -> None:
    outbox.add([event(), event(), event(), event()])
    relay = outbox.relay()
    sent, failed, dead, _ = relay.read()
    relay.settle(sent=[sent], parked=[park(failed, "RETRY", 60.0), park(dead, "DEAD")])
    found = Transactions(outbox.engine).read(read_backlog)
    assert dict(found.states) == {"READY": 1, "RETRY": 1, "DEAD": 1}
    assert found.oldest_age is not None
    assert 0 <= found.oldest_age < 60


def test_nothing_that_is_sent_or_given_up_counts_as_late(outbox: SqlOutbox) -> None:
    outbox.add([event()])
    relay = outbox.relay()
    relay.settle(parked=[park(one, "DEAD") for one in relay.read()])
    assert Transactions(outbox.engine).read(read_backlog).oldest_age is None
