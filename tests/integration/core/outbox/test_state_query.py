"""The reference's query has one row per event and destination, with a readable status."""

from __future__ import annotations

from typing import Any

import pytest
from sqlalchemy import Engine, text

from pillarbox import Outbox
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.relay.store import Settlement
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.events.destination import Exchange
from pillarbox.events.event import Event
from pillarbox.ops.sql.facts import count_deliveries
from tests.support.outbox.shop import installed
from tests.support.outbox.state_query import STATE_QUERY
from tests.support.store.harness import ManualRelay

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

IN_AN_HOUR = {
    "postgresql": "clock_timestamp() + interval '1 hour'",
    "mysql": "UTC_TIMESTAMP(6) + INTERVAL 1 HOUR",
    "sqlite": "strftime('%Y-%m-%d %H:%M:%f', 'now', '+1 hour')",
}


def rows(engine: Engine) -> list[dict[str, Any]]:
    """Run the query for each event, and add the event's type to its rows."""
    sql = (
        STATE_QUERY.replace("CURRENT_TIMESTAMP", "UTC_TIMESTAMP(6)") if engine.dialect.name == "mysql" else STATE_QUERY
    )
    with engine.connect() as connection:
        events = connection.execute(text("SELECT event_id, event_type FROM pillarbox_event ORDER BY id")).all()
        return [
            {**row, "event_type": event.event_type}
            for event in events
            for row in connection.execute(text(sql), {"event_id": event.event_id}).mappings()
        ]


def test_each_state_is_shown_with_its_details(database_url: str) -> None:
    with installed(database_url) as engine:
        future, outbox = IN_AN_HOUR[engine.dialect.name], Outbox(engine)
        with engine.begin() as connection:
            parked = {"retry": future, "scheduled": future, "held": "NULL", "dead": "NULL", "discarded": "NULL"}
            for name in ("processing", "pending", *parked, "sent", "orphan"):
                outbox.add(connection, Event({"é": name}, type=name, aggregate=("order", name)), to="orders")

            def change(sql: str, name: str) -> None:
                condition = f"id = (SELECT id FROM pillarbox_event WHERE event_type = '{name}')"
                connection.execute(text(sql.replace("{where}", condition)))

            park = (
                "INSERT INTO pillarbox_parked"
                " (partition_no, key_hash, id, destination_no, state, due_at, attempts, error, error_at) "
                f"SELECT partition_no, key_hash, id, destination_no, '{{state}}', {{due}}, 3, 'refused', {future} "
                "FROM pillarbox_ready WHERE {where}"
            )
            receipt = (
                "INSERT INTO pillarbox_receipt"
                " (id, destination_no, sent_at, relay, token, broker_partition, broker_offset) "
                f"SELECT id, 0, {future}, 'relay-1', 9, 4, 5000000000 FROM pillarbox_ready WHERE {{where}}"
            )
            change("UPDATE pillarbox_ready SET attempts = 2 WHERE {where}", "processing")
            in_flight_id = "(SELECT id FROM pillarbox_event WHERE event_type = 'processing')"
            acquire = (
                f"UPDATE pillarbox_partition SET owner = 'relay-1', leased_until = {future},"
                f" in_flight_max_id = {in_flight_id}"
            )
            connection.execute(text(acquire))
            for state, due in parked.items():
                change(park.replace("{state}", state.upper()).replace("{due}", due), state)
            change(receipt, "sent")
            for name in (*parked, "sent", "orphan"):
                change("DELETE FROM pillarbox_ready WHERE {where}", name)

        by_state = {row["event_type"]: row for row in rows(engine)}
        assert {name: row["status"] for name, row in by_state.items()} == {name: name.upper() for name in by_state}
        assert len(by_state) == 9
        assert by_state["processing"]["attempts"] == 2
        assert (by_state["retry"]["attempts"], by_state["retry"]["error"]) == (3, "refused")
        assert {name for name, row in by_state.items() if row["due_at"]} == {"retry", "scheduled"}


def test_only_in_flight_events_under_a_valid_lease_are_processing(database_url: str) -> None:
    """The query agrees with the counts that ``pillarbox status`` shows."""
    with installed(database_url) as engine:

        def statuses() -> list[str]:
            with engine.connect() as connection:
                states = [str(row["status"]) for row in rows(engine)]
                counts = count_deliveries(connection)
            assert (states.count("PROCESSING"), states.count("PENDING")) == (counts["PROCESSING"], counts["PENDING"])
            return states

        with engine.begin() as connection:
            for _ in range(4):
                Outbox(engine).add(connection, Event({}, type="t", key="one"), to="orders")
        assert statuses() == ["PENDING"] * 4
        relay = ManualRelay(SqlStore(create_own_engine(database_url), relay_id="relay-1", lease=60.0)).enter()
        _, second, *_ = relay.read()
        assert statuses() == ["PENDING"] * 4, "the partition is leased, but no event is in flight"
        relay.store.settle(Settlement(relay.progress([second.key.partition_no], in_flight_max_id=second.key.id)))
        assert statuses() == ["PROCESSING", "PROCESSING", "PENDING", "PENDING"]
        with engine.begin() as connection:
            connection.execute(text("UPDATE pillarbox_partition SET leased_until = '2020-01-01'"))
        assert statuses() == ["PENDING"] * 4, "the lease has expired"
        relay.store.close()


def test_each_destination_has_its_row(database_url: str) -> None:
    with installed(database_url) as engine:
        with engine.begin() as connection:
            to = ["orders", Exchange("shop", "a.b"), 'quo"ted']
            Outbox(engine).add(connection, Event({}, type="t"), to=to)
        actual = sorted((row["destination_no"], row["status"]) for row in rows(engine))
        assert actual == [(0, "PENDING"), (1, "PENDING"), (2, "PENDING")]
