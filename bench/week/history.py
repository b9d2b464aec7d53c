"""Generate the shop's history with SQL on the server.

The history begins a week ago, and has 800,000 orders a day. Each order is published and handled. Each tenth order also
has a canceled timer, so ten orders take eleven row IDs.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from sqlalchemy import Connection, Engine, text

from bench.bulk import EVENT_ID, PAYLOAD
from bench.commands.sizing import CONSUMERS, RATE
from bench.fill import ANALYZE
from bench.servers import log_progress
from bench.week.shop import Shop
from pillarbox import install
from pillarbox.db.schema import outbox_event

KEY_INDEX = next(index for index in outbox_event.indexes if index.name == "pillarbox_event_key")

_ORDERS_PER_TRANSACTION = 100_000
_TABLES = (
    "pillarbox_event",
    "pillarbox_receipt",
    "pillarbox_parked",
    "pillarbox_broker_message",
    "pillarbox_inbox_event",
)

# One transaction's rows. The other statements copy from this table, so each value is computed once.
_CREATE_CHUNK = {
    "postgresql": """
        CREATE TEMPORARY TABLE chunk AS
        SELECT id, order_no, MOD(id, 11) = 0 AS is_timer, {event_id} AS event_id,
            md5(order_no::text)::uuid::text AS event_key,
            CAST(:start AS timestamptz) + order_no * :microseconds * interval '1 microsecond' AS added_at
        FROM generate_series(CAST(:first_id AS bigint), :last_id) AS id,
            LATERAL (SELECT id - 1 - id / 11 AS order_no) AS orders
    """,
    "mysql": """
        CREATE TEMPORARY TABLE chunk AS
        WITH RECURSIVE ids (id) AS (SELECT :first_id UNION ALL SELECT id + 1 FROM ids WHERE id < :last_id)
        SELECT id, order_no, MOD(id, 11) = 0 AS is_timer, {event_id} AS event_id,
            BIN_TO_UUID(UNHEX(LEFT(SHA2(order_no, 256), 32))) AS event_key,
            CAST(:start AS DATETIME(6)) + INTERVAL order_no * :microseconds MICROSECOND AS added_at
        FROM (SELECT id, id - 1 - id DIV 11 AS order_no FROM ids) AS orders
    """,
}
_KEY_HASH = {
    "postgresql": "('x' || left(encode(sha256(event_key::bytea), 'hex'), 15))::bit(60)::bigint",
    "mysql": "CAST(CONV(LEFT(SHA2(event_key, 256), 15), 16, 10) AS SIGNED)",
}
_INSERT_EVENTS = """
    INSERT INTO pillarbox_event (id, event_id, event_type, schema_version, aggregate_type, aggregate_id, event_key,
        destination, content_type, payload, occurred_at, recorded_at)
    SELECT id, event_id, CASE WHEN is_timer THEN 'order.expired' ELSE 'order.placed' END, 1, 'order', event_key,
        event_key, 'orders', 'application/json', (SELECT {payload}), added_at, added_at
    FROM chunk
"""
_INSERT_RECEIPTS = """
    INSERT INTO pillarbox_receipt (id, destination_no, sent_at, relay, token, broker_partition, broker_offset)
    SELECT id, 0, added_at, 'bench', 1, MOD(order_no, 16), FLOOR(order_no / 16)
    FROM chunk
    WHERE NOT is_timer
"""
_INSERT_TIMERS = """
    INSERT INTO pillarbox_parked (partition_no, key_hash, id, destination_no, state, attempts, error, error_at)
    SELECT MOD({key_hash}, 16), {key_hash}, id, 0, 'CANCELED', 0, '', added_at
    FROM chunk
    WHERE is_timer
"""
_INSERT_MESSAGES = """
    INSERT INTO pillarbox_broker_message (partition_id, message_offset, message_key, headers, payload, published_at)
    SELECT :first_partition + MOD(order_no, 16), FLOOR(order_no / 16), CONCAT('"', event_key, '"'),
        REPLACE(:headers, :sample_id, event_id), (SELECT {payload}), added_at
    FROM chunk
    WHERE NOT is_timer
"""
_INSERT_RECORDS = """
    INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at)
    SELECT :consumer, event_id, added_at
    FROM chunk
    WHERE NOT is_timer
"""


def build_history(engine: Engine, orders: int) -> None:
    """Create the tables, and fill them with this many orders, which must be a multiple of 16."""
    install(engine)
    KEY_INDEX.drop(engine)  # Building it afterwards is much faster than inserting random keys.

    # One real order creates the topic and the subscriptions, and provides the headers of a message.
    shop = Shop(engine)
    with shop.box.running():
        shop.place_order()
        shop.wait_until_handled()

    with engine.connect() as connection:
        connection.detach()  # Keep the session's settings out of the pool.
        if engine.dialect.name == "mysql":
            connection.execute(text("SET sql_log_bin = 0, cte_max_recursion_depth = 1000000"))

        _insert_orders(connection, orders)

    _create_key_index(engine)
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        # Otherwise, autovacuum would process the whole week during the measurement.
        analyze = "VACUUM ANALYZE {}" if engine.dialect.name == "postgresql" else ANALYZE["mysql"]
        for table in _TABLES:
            connection.execute(text(analyze.format(table)))


def count_row_ids(orders: int) -> int:
    """Return the number of events that these orders have, including their timers."""
    return orders + orders // 10


def _create_key_index(engine: Engine) -> None:
    if engine.dialect.name != "mysql":
        KEY_INDEX.create(engine)
        return

    # Random inserts leave pages about 70% full. MySQL would fill them completely, and each new key would split one.
    with engine.connect() as connection:
        connection.execute(text("SET GLOBAL innodb_fill_factor = 70"))
        try:
            KEY_INDEX.create(connection)
        finally:
            connection.execute(text("SET GLOBAL innodb_fill_factor = DEFAULT"))


def _insert_orders(connection: Connection, orders: int) -> None:
    """Replace the real order with the generated ones, and move all offsets behind them."""
    parameters = {
        "start": datetime.now(UTC) - timedelta(days=7),
        "microseconds": round(1_000_000 / RATE),
        "first_partition": connection.scalar(text("SELECT MIN(id) FROM pillarbox_broker_partition")),
        "headers": connection.scalar(text("SELECT headers FROM pillarbox_broker_message")),
        "sample_id": connection.scalar(text("SELECT event_id FROM pillarbox_event")),
    }
    for table in _TABLES:
        connection.execute(text(f"DELETE FROM {table}"))

    for start in range(0, orders, _ORDERS_PER_TRANSACTION):
        stop = min(orders, start + _ORDERS_PER_TRANSACTION)
        _insert_chunk(connection, parameters | {"first_id": count_row_ids(start) + 1, "last_id": count_row_ids(stop)})
        log_progress(f"{stop:,} of {orders:,} orders")

    for table in ("pillarbox_broker_partition", "pillarbox_broker_offset"):
        connection.execute(text(f"UPDATE {table} SET next_offset = {orders // 16}"))

    if connection.dialect.name == "postgresql":
        connection.execute(text(f"SELECT setval('pillarbox_event_id_seq', {count_row_ids(orders)})"))

    connection.commit()


def _insert_chunk(connection: Connection, parameters: dict[str, object]) -> None:
    dialect = connection.dialect.name
    expressions = {
        "event_id": EVENT_ID[dialect].format(n="id"),
        "payload": PAYLOAD[dialect].format(size=289),
        "key_hash": _KEY_HASH[dialect],
    }

    for sql in (_CREATE_CHUNK[dialect], _INSERT_EVENTS, _INSERT_RECEIPTS, _INSERT_TIMERS, _INSERT_MESSAGES):
        connection.execute(text(sql.format(**expressions)), parameters)

    for consumer in CONSUMERS:
        connection.execute(text(_INSERT_RECORDS), {"consumer": consumer})

    connection.execute(text("DROP TABLE chunk"))
    connection.commit()
