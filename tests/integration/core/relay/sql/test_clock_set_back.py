"""After the database's clock is set back, the times that were stored before are in the future."""

import pytest

from pillarbox import install
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.relay.store import Span
from pillarbox.db import clock
from pillarbox.db.sql import incidents
from pillarbox.ops.sql.facts import read_relays
from pillarbox.ops.status.monitor import Monitor, acknowledge
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import event, hold_on, park

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

HOUR = 3_600
STORED_TIMES = {
    "pillarbox_relay": ("alive_until",),
    "pillarbox_partition": ("leased_until",),
    "pillarbox_parked": ("due_at", "error_at"),
    "pillarbox_hold": ("due_at", "since"),
}
AN_HOUR_LATER = {
    "postgresql": "{} + interval '1 hour'",
    "mysql": "{} + INTERVAL 1 HOUR",
    "sqlite": "strftime('%Y-%m-%d %H\\:%M\\:%f', {}, '+1 hour')",
}


def set_clock_back(outbox: SqlOutbox, stored_times: dict[str, tuple[str, ...]] = STORED_TIMES) -> None:
    for table, columns in stored_times.items():
        changes = (f"{column} = {AN_HOUR_LATER[outbox.dialect].format(column)}" for column in columns)
        outbox.run(f"UPDATE {table} SET {', '.join(changes)}")


def test_only_a_relay_that_renews_its_registration_counts_as_running(outbox: SqlOutbox) -> None:
    outbox.relay("dead")
    running = outbox.relay("running")
    set_clock_back(outbox)
    running.store.renew(60.0, [])
    assert running.store.refresh_members().relays == ["running"]
    assert running.store.has_work([Span(0, 0)]).relays == 1
    with outbox.engine.connect() as connection:
        relays, now = read_relays(connection), clock.read(connection)
    assert [(relay.relay_id, relay.alive_until > now) for relay in relays] == [("running", True), ("dead", False)]


def test_a_retry_does_not_wait_for_the_clock_to_catch_up(outbox: SqlOutbox) -> None:
    """A scheduled event does wait, because the application has chosen its time."""
    outbox.add([event(key="before"), event(key="after")])
    outbox.schedule(event(key="scheduled"), 600)
    relay = outbox.relay()
    before, after = sorted(relay.read(), key=lambda delivery: delivery.key.id)
    relay.settle(parked=[park(before, "RETRY", 600)])
    set_clock_back(outbox)
    relay.store.renew(60.0, relay.leases)
    relay.settle(parked=[park(after, "RETRY", 600)])
    relay.store.repair_parked_rows(list(relay.owned))
    relay.store.move_due(relay.leases, 10)
    assert [delivery.key for delivery in relay.read()] == [before.key]


def test_a_held_key_does_not_wait_for_the_clock_to_catch_up(outbox: SqlOutbox) -> None:
    outbox.add([event()])
    relay = outbox.relay()
    (delivery,) = relay.read()
    relay.settle(parked=[park(delivery, "RETRY", 600)], holds=[hold_on(delivery, "backoff", 600)])
    set_clock_back(outbox)
    assert [hold.due_in for partition in outbox.relay("b").owned.values() for hold in partition.holds] == [0]


def test_the_heartbeat_of_a_dead_consumer_does_not_look_recent(outbox: SqlOutbox) -> None:
    install(outbox.engine, ["inbox"])
    with outbox.engine.begin() as connection:
        heartbeats.write(connection, "stock", "dead", heartbeats.Report())
    set_clock_back(outbox, {"pillarbox_inbox_consumer": ("seen_at",)})
    with outbox.engine.connect() as connection:
        (heartbeat,) = heartbeats.read(connection)
    assert heartbeat.age > HOUR / 2


@pytest.mark.matrix("once")
def test_an_incident_and_its_resolution_keep_their_order(outbox: SqlOutbox) -> None:
    """Otherwise an earlier resolution would hide a new loss of data."""
    cause = incidents.DATABASE_REWOUND
    stored_times: dict[str, tuple[str, ...]] = {
        "pillarbox_incident": ("reported_at",),
        "pillarbox_audit": ("acted_at",),
    }
    for is_closing in (False, True, False, True):
        with outbox.engine.begin() as connection:
            if is_closing:
                acknowledge(connection, cause, by="test", reason="handled", resolved=True)
            else:
                incidents.write(connection, cause, by="test")
        assert bool(Monitor(outbox.engine).status().facts.open_incidents(cause)) != is_closing
        set_clock_back(outbox, stored_times)
