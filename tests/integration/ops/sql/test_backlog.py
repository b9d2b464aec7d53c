"""The backlog statistics behind the metrics, on every database."""

from pillarbox.db.connections.transactions import Transactions
from pillarbox.ops.sql.facts import read_backlog
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import event, park


def test_an_empty_outbox_has_no_oldest_event(outbox: SqlOutbox) -> None:
    backlog = Transactions(outbox.engine).read(read_backlog)
    assert (dict(backlog.states), backlog.oldest_age) == ({"READY": 0}, None)


def test_deliveries_are_counted_by_state_and_the_oldest_has_an_age(outbox: SqlOutbox) -> None:
    outbox.add([event(), event(), event(), event()])
    relay = outbox.relay()
    sent, failed, dead, _ = relay.read()
    relay.settle(sent=[sent], parked=[park(failed, "RETRY", 60.0), park(dead, "DEAD")])
    backlog = Transactions(outbox.engine).read(read_backlog)
    assert dict(backlog.states) == {"READY": 1, "RETRY": 1, "DEAD": 1}
    assert backlog.oldest_age is not None
    assert 0 <= backlog.oldest_age < 60


def test_dead_letters_do_not_count_toward_the_backlog_age(outbox: SqlOutbox) -> None:
    outbox.add([event()])
    relay = outbox.relay()
    relay.settle(parked=[park(delivery, "DEAD") for delivery in relay.read()])
    assert Transactions(outbox.engine).read(read_backlog).oldest_age is None
