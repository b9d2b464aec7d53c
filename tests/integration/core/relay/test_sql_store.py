"""The SQL store's registration and retries, where they do not depend on the database."""

from collections.abc import Callable
from functools import partial

import pytest
from sqlalchemy import Connection

from pillarbox.core.relay.sql.registration import Registration
from pillarbox.errors import DatabaseUnavailableError
from tests.support.outbox.fixtures import outbox, shared_outbox
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import LONGER_THAN_A_LEASE, PARTITIONS, event

__all__ = ["outbox", "shared_outbox"]

pytestmark = pytest.mark.parametrize("shared_outbox", ["sqlite"], indirect=True)


def test_poll_fails_if_the_server_does_not_show_the_registration(outbox: SqlOutbox) -> None:
    store = outbox.relay().store
    assert store.has_work([]).relays == 1
    outbox.advance_time(LONGER_THAN_A_LEASE)
    with pytest.raises(DatabaseUnavailableError, match="does not show this relay's registration"):
        store.has_work([])


def test_relay_is_not_a_member_while_it_is_on_standby(outbox: SqlOutbox) -> None:
    store = outbox.store("a")
    store.register(600.0)
    store.database.write(partial(Registration("a").set_standby, standby=True))
    assert store.refresh_members().relays == []
    store.database.write(partial(Registration("a").set_standby, standby=False))
    assert store.refresh_members().relays == ["a"]


def test_publish_is_recorded_only_for_the_relay_that_made_it(outbox: SqlOutbox) -> None:
    for relay_id in "ab":
        outbox.relay(relay_id)
    with outbox.engine.begin() as connection:
        Registration("a").record_publish(connection)
        assert connection.exec_driver_sql("SELECT relay_id FROM pillarbox_relay WHERE has_published").all() == [("a",)]


@pytest.mark.parametrize("limit", [2, 1], ids=["the retry moves nothing", "the retry moves a later event"])
def test_due_event_is_reported_although_the_reply_to_its_move_was_lost(
    outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    first = outbox.schedule(event(key="a"), 30)
    second = outbox.schedule(event(key="a"), 40)
    outbox.advance_time(60)
    store = outbox.store("a")
    store.register(600.0)
    leases = [partition.lease for partition in store.acquire(range(PARTITIONS))]
    for lease in leases:
        outbox.edit_partition(lease.partition_no, low_watermark=second)
    write = store.database.write

    def write_twice(work: Callable[[Connection], object]) -> object:
        write(work)
        return write(work)

    monkeypatch.setattr(store.database, "write", write_twice)
    assert min(store.move_due(leases, limit).values()) == first
