"""Give both halves the same history, and read or restore all of their rows."""

from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from sqlalchemy import Table, text

from pillarbox import Consumer, Event, FailurePolicy, Outbox, Received, relay_for
from pillarbox.core.inbox.sql import pauses
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.schema import BROKER_TABLES, inbox_metadata, outbox_metadata
from pillarbox.db.sql import incidents
from pillarbox.effects import Effects
from services.waiting import wait_until
from tests.support.cli.shop import Shop
from tests.support.layouts.deployment import Deployment, Half, Part

_TABLES: dict[str, Iterable[Table]] = {
    "outbox": [table for table in outbox_metadata.sorted_tables if table not in BROKER_TABLES],
    "broker": BROKER_TABLES,
    "inbox": inbox_metadata.sorted_tables,
}

Rows = set[tuple[Any, ...]]
Snapshot = dict[tuple[Part, Table], Rows]


def create_consumer(half: Half, name: str = "stock") -> Consumer:
    """Return a consumer of the half's events. In `stock`, the order `invalid` fails."""
    shop = half.shop
    broker = f"database+{shop.database}?table_prefix={shop.table_prefix}" if shop.table_prefix else shop.broker
    failures = FailurePolicy(on_error={KeyError: "dead_letter"})
    consumer = Consumer(name, database=half.receiver.url, broker=broker, sources=[half.topic], failures=failures)

    @consumer.on("order.created")
    def reserve(event: Received) -> None:
        if name == "stock" and event.key == "invalid":
            raise KeyError(f"no stock at {half.receiver.owner}")

    return consumer


def publish(half: Half) -> None:
    """Publish the ready events. One of more than 1,000 bytes becomes a dead letter."""
    shop = half.shop
    options = {"max_record_bytes": 1_000}
    relay = relay_for(
        shop.database, shop.broker, broker_options=options, table_prefix=shop.table_prefix, retention=None
    )
    relay.run(until_empty=True)


def write_history(half: Half) -> dict[str, str]:
    """Create one order in each state that an operator can repair. Return the values for the cases' placeholders.

    The row IDs are 1 (handled), 2 (invalid), 3 (orphan), 4 (rejected), 5 (scheduled) and 6 (misrouted).
    """
    shop = half.shop
    engine = create_own_engine(shop.database, table_prefix=shop.table_prefix)
    inbox = Shop(half.receiver.url, "")
    inbox_engine = create_own_engine(inbox.database)
    ids = {}

    def add(key: str, to: str = half.topic, available_at: datetime | None = None) -> None:
        payload = {"note": "x" * 1_000 if key == "rejected" else half.name}
        event_type = f"{half.name}.export" if key == "rejected" else "order.created"
        event = Event(payload, type=event_type, aggregate=("order", key))
        with engine.begin() as connection:
            queued = Outbox(table_prefix=shop.table_prefix).add(connection, event, to=to, available_at=available_at)
        ids[key] = str(queued.id)

    def charge(_key: str) -> None:
        raise TimeoutError("the bank did not respond")

    add("handled")
    add("invalid")
    add("orphan")
    add("rejected")
    shop.execute("DELETE FROM pillarbox_ready WHERE id = 3")
    publish(half)

    stock = create_consumer(half)
    mail = create_consumer(half, "mail")
    with stock.start(), mail.start():
        wait_until(lambda: (stock.stats.applied, stock.stats.dead, mail.stats.applied) == (1, 1, 2))

    add("scheduled", available_at=datetime.now(UTC) + timedelta(days=1))
    add("misrouted", to="ordres")

    with engine.begin() as connection:
        incidents.write(connection, incidents.BROKER_CHANGED, by="relay")
    with suppress(TimeoutError):
        Effects("stock", inbox_engine).call(ids["invalid"], "charge", charge)

    ((effect_id,),) = inbox.rows(f"SELECT effect_id FROM pillarbox_inbox_effect WHERE event_id = '{ids['invalid']}'")
    inbox.execute(f"INSERT INTO pillarbox_inbox_event VALUES ('stock', 'old-{half.name}', '2020-01-01')")
    engine.dispose()
    inbox_engine.dispose()
    return ids | {"effect": str(effect_id), "name": half.name, "inbox": half.receiver.owner}


def pause_mail(half: Half) -> None:
    engine = create_own_engine(half.receiver.url)
    with engine.begin() as connection:
        pauses.begin(connection, consumer="mail", by="ann", reason="maintenance")
    engine.dispose()


def add_publication(_deployment: Deployment, half: Half) -> None:
    half.shop.execute("INSERT INTO pillarbox_publication (publication) VALUES ('products')")


def allow_pruning(deployment: Deployment, half: Half) -> None:
    """Close the finding that stops pruning, and make the published events much older than the consumers' delay."""
    finished = deployment.run("ack", "broker-changed", "--resolved", "--reason", "test", "--outbox", half.name)
    assert finished.code == 0, finished

    half.shop.execute("UPDATE pillarbox_event SET recorded_at = '2020-01-01' WHERE id <= 2")
    half.shop.execute("UPDATE pillarbox_receipt SET sent_at = '2020-01-01'")


class Tables:
    """All tables of both halves."""

    def __init__(self, halves: Iterable[Half]) -> None:
        parts = {part for half in halves for part in half.parts.values()}
        self._engines = {part: create_own_engine(part.url, table_prefix=part.prefix) for part in parts}

    def close(self) -> None:
        for engine in self._engines.values():
            engine.dispose()

    def read(self, part: Part, table: Table, where: str) -> Rows:
        with self._engines[part].connect() as connection:
            return set(map(tuple, connection.execute(table.select().where(text(where)))))

    def read_all(self) -> Snapshot:
        snapshot = {}
        for part, engine in self._engines.items():
            with engine.connect() as connection:
                for table in _TABLES[part.kind]:
                    snapshot[part, table] = set(map(tuple, connection.execute(table.select())))
        return snapshot

    def restore(self, part: Part, table: Table, rows: Rows) -> None:
        with self._engines[part].begin() as connection:
            connection.execute(table.delete())
            for row in rows:
                connection.execute(table.insert().values(row))
