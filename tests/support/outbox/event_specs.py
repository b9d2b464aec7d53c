"""Inserts events of every state and age directly into the tables, and predicts which of them may be pruned."""

import random
from dataclasses import dataclass, field

from pillarbox.events.destination import Topic
from pillarbox.events.partitions import hash_of, partition_of
from tests.support.outbox.sql_outbox import SUBTRACT_SECONDS, SqlOutbox
from tests.support.store.harness import event

DAY = 86_400
NOW = {"postgresql": "clock_timestamp()", "mysql": "UTC_TIMESTAMP(6)", "sqlite": "'now'"}
UNSENT_STATES = ("READY", "RETRY", "SCHEDULED", "HELD", "DEAD", "DISCARDED")


@dataclass
class EventSpec:
    """An event to insert.

    Attributes:
        deliveries: The state of each delivery. None means that the delivery has no row at all.
        days: The age of each delivery's state in days.
    """

    deliveries: list[str | None]
    days: list[int]
    also_ready: bool = False  # published, and then requeued manually
    unreadable: bool = False  # the list of destinations is not valid JSON
    no_event: bool = False  # the event row is missing, but its receipts exist
    number: int = 0
    key: str = field(default="")

    def is_prunable(self, keep: int, keep_dead: int | None) -> bool:
        """Return True if the documented rule allows pruning this event. Both arguments are in days."""
        if self.also_ready or self.unreadable or self.no_event or None in self.deliveries:
            return False
        for state, days in zip(self.deliveries, self.days, strict=True):
            if state == "SENT" and days >= keep:
                continue
            if state in ("DEAD", "DISCARDED") and keep_dead is not None and days >= keep_dead:
                continue
            return False
        return True


def random_events(count: int, seed: int) -> list[EventSpec]:
    rng = random.Random(seed)
    return [_random_event(rng) for _ in range(count)]


def _random_event(rng: random.Random) -> EventSpec:
    destination_count = rng.choice([1, 1, 1, 2, 3])
    days = [rng.choice([1, 3, 8, 20, 60]) for _ in range(destination_count)]
    kind = rng.random()
    if kind < 0.45:
        spec = EventSpec(["SENT"] * destination_count, days)
        spec.also_ready = rng.random() < 0.1
        spec.unreadable = rng.random() < 0.1
        spec.no_event = rng.random() < 0.1
        return spec
    if kind < 0.65:
        return EventSpec([rng.choice(["SENT", "DEAD", "DISCARDED"]) for _ in days], days)
    return EventSpec([rng.choice(["SENT", None, *UNSENT_STATES]) for _ in days], days)


def insert_events(outbox: SqlOutbox, specs: list[EventSpec]) -> None:
    """Insert the events in order, and store each row ID in ``number``."""
    for spec in specs:
        spec.key = f"key-{id(spec)}"
        more = [Topic(f"more-{n}") for n in range(1, len(spec.deliveries))]
        [spec.number] = outbox.add([event(key=spec.key)], more)
    with outbox.engine.begin() as connection:
        execute = connection.exec_driver_sql
        execute("DELETE FROM pillarbox_ready")
        execute(f"UPDATE pillarbox_event SET recorded_at = {_ago(outbox, 100)}")
        for spec in specs:
            for destination_no, (state, days) in enumerate(zip(spec.deliveries, spec.days, strict=True)):
                _insert_delivery(outbox, execute, spec, destination_no, state, days)
            if spec.also_ready:
                _insert_delivery(outbox, execute, spec, 0, "READY", 0)
            if spec.unreadable:
                execute(f"UPDATE pillarbox_event SET more_destinations = '[[' WHERE id = {spec.number}")
            if spec.no_event:
                execute(f"DELETE FROM pillarbox_event WHERE id = {spec.number}")


def _insert_delivery(outbox, execute, spec: EventSpec, destination_no: int, state: str | None, days: int) -> None:  # type: ignore[no-untyped-def]
    key_hash = hash_of(spec.key)
    partition = partition_of(key_hash)
    timestamp = _ago(outbox, days)
    if state == "SENT":
        execute(
            "INSERT INTO pillarbox_receipt (id, destination_no, sent_at, relay, token)"
            f" VALUES ({spec.number}, {destination_no}, {timestamp}, 'relay', 1)"
        )
    elif state == "READY":
        execute(
            "INSERT INTO pillarbox_ready (partition_no, id, destination_no, key_hash)"
            f" VALUES ({partition}, {spec.number}, {destination_no}, {key_hash})"
        )
    elif state is not None:
        due = timestamp if state in ("RETRY", "SCHEDULED") else "NULL"
        execute(
            "INSERT INTO pillarbox_parked"
            " (partition_no, key_hash, id, destination_no, state, due_at, attempts, error, error_at)"
            f" VALUES ({partition}, {key_hash}, {spec.number}, {destination_no},"
            f" '{state}', {due}, 1, 'broken', {timestamp})"
        )


def _ago(outbox: SqlOutbox, days: int) -> str:
    if outbox.dialect == "sqlite":
        return f"strftime('%Y-%m-%d %H:%M:%f', 'now', '{-days} days', '-1 seconds')"
    return SUBTRACT_SECONDS[outbox.dialect].format(column=NOW[outbox.dialect], seconds=days * DAY + 1)


def snapshot_tables(outbox: SqlOutbox) -> dict[str, list[tuple[object, ...]]]:
    """Return the rows of every outbox table that pruning can affect."""
    tables = {
        "pillarbox_event": "id, event_id, more_destinations",
        "pillarbox_ready": "*",
        "pillarbox_parked": "*",
        "pillarbox_receipt": "*",
        "pillarbox_hold": "*",
        "pillarbox_repair": "*",
    }
    with outbox.engine.begin() as connection:
        return {
            table: sorted((tuple(row) for row in connection.exec_driver_sql(f"SELECT {columns} FROM {table}")), key=str)
            for table, columns in tables.items()
        }


def event_ids(outbox: SqlOutbox) -> set[int]:
    with outbox.engine.begin() as connection:
        return set(connection.exec_driver_sql("SELECT id FROM pillarbox_event").scalars())


def receipt_ids(outbox: SqlOutbox) -> set[int]:
    with outbox.engine.begin() as connection:
        return set(connection.exec_driver_sql("SELECT id FROM pillarbox_receipt").scalars())
