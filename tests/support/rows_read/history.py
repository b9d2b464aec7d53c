"""Fill every table that can grow. In the SQL expressions, `n` is the number of the row, starting at 1."""

import json

from sqlalchemy import Connection, inspect, text

from pillarbox.db import clock
from pillarbox.events.partitions import hash_of

SIZE = 8_000
"""The rows of each table, and the outbox's events in each state."""
EXPIRED = 256
"""How many of those are old enough to be pruned."""
PARKED_EVENTS = 3 * SIZE // 2
"""The parked events of `billing`. Dead letters, retries and the held events of one key are a third each."""

WEEK = 100_000
"""The events of `History.fill_week`. They have `KEYS` different keys."""
KEYS = 1_000

HEADERS = {"eventType": "order.placed", "occurredAt": "2026-01-01T00:00:00Z"}
DAY = 86_400
STATES = ("SENT", "CANCELED", "SCHEDULED", "DEAD", "DISCARDED", "RETRY", "HELD")
"""Consecutive events have these states in turn. The backlog follows them."""
BACKLOG_START = len(STATES) * SIZE
LAST_ROW_ID = BACKLOG_START + SIZE

_UUID_PREFIX = "00000000-0000-7000-8000-"
_UUID_OFFSET = 10**11
_PARKED_OFFSET = 10**6
_OPERATOR = {"acted_by": "'ann'", "reason": "''"}


def uuid_of(number: int) -> str:
    return f"{_UUID_PREFIX}{_UUID_OFFSET + number}"


def event_id(state: str, n: int = SIZE // 2) -> str:
    """Return the ID of the outbox's n-th event in a state. The first dead letter holds all held events."""
    return uuid_of((n - 1) * len(STATES) + STATES.index(state) + 1)


def parked_event_id(n: int) -> str:
    """Return the ID of a dead letter of `billing` if n is odd, or of a retry. The first one holds all held events."""
    return uuid_of(_PARKED_OFFSET + n)


def _row_id(state: str) -> str:
    return f"((n - 1) * {len(STATES)} + {STATES.index(state) + 1})"


def _hash(number: object) -> str:
    return f"(({number}) * 2654435761 % 4294967291 * 268435399)"


class History:
    """Writes the rows through a connection in autocommit mode."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._dialect = connection.dialect.name
        self._tables = inspect(connection).get_table_names()
        self._payload = "x'7b7d'" if self._dialect == "sqlite" else "'{}'"

    def fill(self, *, update_statistics: bool) -> None:
        """Fill the tables. Without `update_statistics`, the planner's statistics describe the empty tables."""
        self._turn_off_automatic_statistics()
        if not update_statistics:
            self._analyze()

        self._create_numbers(LAST_ROW_ID)
        self._fill_events()
        self._fill_queues()
        self._fill_logs()
        self._fill_publication()
        self._fill_broker()
        self._fill_inbox()
        self._fill_parked_events()
        self._run("DROP TABLE numbers")

        if update_statistics:
            self._analyze()

    def fill_publication(self) -> None:
        """Fill only the ledger and the markers. The planner's statistics describe the empty tables."""
        self._turn_off_automatic_statistics()
        self._analyze()
        self._create_numbers(2 * SIZE)
        self._fill_publication()
        self._run("DROP TABLE numbers")

    def fill_week(self) -> None:
        """Fill only the tables that grow in a healthy installation, with events that were published and handled."""
        self._turn_off_automatic_statistics()
        self._create_numbers(WEEK)

        added_at = self._spread_over(days=7, count=WEEK, expired=12 * EXPIRED)
        self._insert(
            "event",
            WEEK,
            id="n",
            event_id=self._uuid("n"),
            event_type="'order.placed'",
            schema_version=1,
            event_key=self._concat("key-", f"n % {KEYS}"),
            destination="'orders'",
            content_type="'application/json'",
            payload=self._payload,
            occurred_at=added_at,
            recorded_at=added_at,
        )
        if self._dialect == "postgresql":
            self._run(f"SELECT setval('pillarbox_event_id_seq', {WEEK})")
        self._insert("receipt", WEEK, id="n", destination_no=0, sent_at=added_at, relay="'old'", token=1)

        self._fill_topic(WEEK // 16, {"billing": WEEK // 16, "mailer": WEEK // 16})
        applied_at = self._spread_over(days=30, count=WEEK, expired=12 * EXPIRED)
        self._insert("inbox_event", WEEK, consumer="'billing'", event_id=self._uuid("n"), applied_at=applied_at)

        self._run("DROP TABLE numbers")
        self._analyze("event", "receipt", "broker_message", "inbox_event")  # A server analyzes only tables that change.

    def find_unfilled_tables(self) -> set[str]:
        counts = {table: self._connection.scalar(text(f"SELECT COUNT(*) FROM {table}")) for table in self._tables}
        return {table for table, count in counts.items() if count < SIZE}

    def _turn_off_automatic_statistics(self) -> None:
        """Make the plans independent of the timing, and of MySQL's random sample."""
        for table in self._tables:
            if self._dialect == "postgresql":
                self._run(f"ALTER TABLE {table} SET (autovacuum_enabled = off)")
            elif self._dialect == "mysql":
                self._run(f"ALTER TABLE {table} STATS_AUTO_RECALC = 0, STATS_SAMPLE_PAGES = 10000")

    def _analyze(self, *names: str) -> None:
        tables = ", ".join([f"pillarbox_{name}" for name in names] or self._tables)
        sql = {"postgresql": f"ANALYZE {tables}", "mysql": f"ANALYZE TABLE {tables}", "sqlite": "ANALYZE"}
        self._run(sql[self._dialect])

    def _create_numbers(self, count: int) -> None:
        self._run("CREATE TABLE numbers (n bigint PRIMARY KEY)")
        self._run("INSERT INTO numbers VALUES (1)")
        for power in range(count.bit_length()):
            self._run(f"INSERT INTO numbers SELECT n + {2**power} FROM numbers")

    def _fill_events(self) -> None:
        added_at = self._spread_over(days=7, count=LAST_ROW_ID, expired=EXPIRED * len(STATES))
        key = f"CASE WHEN n % 8 = 0 THEN 'busy' ELSE {self._concat('key-', 'n')} END"
        is_sent = f"n <= {BACKLOG_START} AND n % {len(STATES)} = 1"
        event = {
            "event_type": "'order.placed'",
            "schema_version": 1,
            "aggregate_type": "'order'",
            "aggregate_id": key,
            "event_key": key,
            "destination": f"CASE WHEN {is_sent} THEN 'orders' ELSE 'exports' END",
            "content_type": "'application/json'",
            "payload": self._payload,
            "occurred_at": added_at,
            "recorded_at": added_at,
        }
        self._insert("event", LAST_ROW_ID, id="n", event_id=self._uuid("n"), **event)
        if self._dialect == "postgresql":
            self._run(f"SELECT setval('pillarbox_event_id_seq', {LAST_ROW_ID})")

        sent = {"id": _row_id("SENT"), "destination_no": 0}
        sent_at = self._spread_over(days=7)
        position = {"broker_partition": "n % 16", "broker_offset": self._divide("n - 1", 16)}
        self._insert("receipt", **sent, **position, sent_at=sent_at, relay="'old'", token=1)
        self._insert("attempt", **sent, attempted_at=sent_at, relay="'old'", outcome="'retry'", error="'timeout'")
        self._insert("repair", **sent, **_OPERATOR, action="'replay'", acted_at=sent_at, attempts=1, error="''")

        archived_id = self._uuid("n + 2000000")
        self._insert("archive", id="-n", event_id=archived_id, archived_at=sent_at, **event)
        self._insert("archive_delivery", event_id=archived_id, destination_no=0, state="'SENT'", ended_at=sent_at)

    def _fill_queues(self) -> None:
        row_id = f"n + {BACKLOG_START}"
        self._insert("ready", partition_no=f"{_hash(row_id)} % 16", key_hash=_hash(row_id), id=row_id, destination_no=0)

        first_dead_letter = STATES.index("DEAD") + 1
        for state in STATES[1:]:
            key_hash = _hash(first_dead_letter if state == "HELD" else _row_id(state))
            self._insert(
                "parked",
                partition_no=f"{key_hash} % 16",
                key_hash=key_hash,
                id=_row_id(state),
                destination_no=0,
                destination_hash=hash_of("exports"),
                state=f"'{state}'",
                due_at=self._ago(f"-{DAY} - n") if state in ("SCHEDULED", "RETRY") else "NULL",
                attempts=int(state in ("DEAD", "DISCARDED", "RETRY")),
                error="'rejected'",
                error_at=self._spread_over(days=7),
            )

        self._insert(
            "hold",
            partition_no=f"{_hash(_row_id('DEAD'))} % 16",
            key_hash=_hash(_row_id("DEAD")),
            destination="'exports'",
            destination_hash=hash_of("exports"),
            mode="'dead'",
            head_id=_row_id("DEAD"),
            since=self._spread_over(days=7),
            reason="'rejected'",
        )

    def _fill_publication(self) -> None:
        row = {"publication": "'product'", "row_key": self._concat("", "n")}
        self._insert("publication", 1, publication="'product'")
        self._insert("ledger", **row, digest="''", event_id=self._uuid("n"))
        self._insert(
            "marker", 2 * SIZE, **row, priority="n % 2 * 4", marker_id="n", source="''", marked_at=self._ago("60")
        )

    def _fill_logs(self) -> None:
        counts = {"waiting": 0, "oldest_ms": 0, "sent": 5, "dead": 0}
        self._insert("stats", period_start=self._spread_over(days=14), destination="'orders'", **counts)

        logged_at = self._spread_over(days=400)
        action = "CASE WHEN n % 2 = 0 THEN 'prune' ELSE 'erase' END"
        for table in ("audit", "inbox_audit"):
            self._insert(table, **_OPERATOR, action_id=self._uuid("n"), action=action, acted_at=logged_at, subject="''")

        self._insert(
            "incident",
            incident_id=self._uuid("n"),
            kind="'broker-changed'",
            reported_at=logged_at,
            reported_by="'old'",
            detail="''",
            first_id=0,
            last_id=0,
            events=0,
        )

    def _fill_broker(self) -> None:
        length = SIZE // 3
        self._fill_topic(length, {"billing": length, "mailer": length, "legacy": EXPIRED})

    def _fill_topic(self, length: int, offsets: dict[str, int]) -> None:
        """Create the topic `orders`. Each partition is so long that reading it exceeds the test's limit."""
        topic = {"topic": "'orders'", "awaits_consumer": "false"}
        self._insert("broker_partition", 16, **topic, partition_no="n - 1", next_offset=length)
        self._insert(
            "broker_message",
            16 * length,
            partition_id="1 + n % 16",
            message_offset=self._divide("n - 1", 16),
            message_key="'null'",
            headers="'{}'",
            payload=self._payload,
            published_at=self._spread_over(days=7, count=16 * length),
        )
        for consumer, offset in offsets.items():
            position = {"consumer": f"'{consumer}'", "next_offset": offset}
            self._insert("broker_offset", 16, partition_id="n", **position, owner="''")

    def _fill_inbox(self) -> None:
        handled_id = self._uuid(_row_id("SENT"))
        handled_at = self._spread_over(days=30)
        for consumer in ("'billing'", "'mailer'", "'legacy'"):
            self._insert("inbox_event", consumer=consumer, event_id=handled_id, applied_at=handled_at)
        self._insert(
            "inbox_effect",
            effect_id=self._uuid("n"),
            consumer="'mailer'",
            event_id=handled_id,
            step="'mail'",
            state=f"CASE WHEN n = {SIZE} THEN 'unknown' ELSE 'done' END",
            attempts=1,
            token="''",
            started_at=handled_at,
            finished_at=handled_at,
        )

        logged_at = self._spread_over(days=400)
        business_key = self._concat("\x1f", "n + 1000000")
        replay = {"action": "'replay'", "attempts": 1, "error": "''", **_OPERATOR}
        self._insert("inbox_event", consumer="'billing'", event_id=business_key, applied_at=logged_at)
        self._insert("inbox_repair", consumer="'billing'", event_id=handled_id, acted_at=logged_at, **replay)
        self._insert("inbox_erasure", event_id=self._uuid("n + 3000000"), erased_at=logged_at)

    def _fill_parked_events(self) -> None:
        owner = {"consumer": "'billing'", "source": "'orders'"}
        parked_at = self._spread_over(days=7, count=PARKED_EVENTS)
        self._insert(
            "inbox_hold",
            **owner,
            key_hash=_hash("n"),
            is_retry="n % 2 = 0",
            due_at=f"CASE WHEN n % 2 = 0 THEN {self._ago(f'-{DAY} - n')} END",
            scheduled_at=parked_at,
            claim="''",
            crashes=0,
            since=parked_at,
        )

        is_held = f"n > {SIZE}"
        headers = json.dumps({"id": "ID", **HEADERS})
        parked_id = self._uuid(f"n + {_PARKED_OFFSET}")
        self._insert(
            "inbox_parked",
            PARKED_EVENTS,
            **owner,
            key_hash=_hash(f"CASE WHEN {is_held} THEN 1 ELSE n END"),
            key_position=f"CASE WHEN {is_held} THEN n - {SIZE} + 1 ELSE 1 END",
            event_id=parked_id,
            event_type="'order.placed'",
            state=f"CASE WHEN {is_held} THEN 'HELD' WHEN n % 2 = 0 THEN 'RETRY' ELSE 'DEAD' END",
            attempts=f"CASE WHEN {is_held} THEN 0 ELSE 3 END",
            parked_at=parked_at,
            failed_at=parked_at,
            error="'TimeoutError'",
            fingerprint=f"CASE WHEN n <= {SIZE} AND n % 2 = 0 THEN 1 END",
            min_delay=0,
            traceback="''",
            origin="''",
            message_key="'null'",
            headers=f"REPLACE('{headers}', 'ID', {parked_id})",
            payload=self._payload,
            size=2,
        )

    def _run(self, sql: str) -> None:
        self._connection.execute(text(sql))

    def _insert(self, table: str, count: int = SIZE, /, **columns: object) -> None:
        names = ", ".join(columns)
        values = ", ".join(str(value) for value in columns.values())
        self._run(f"INSERT INTO pillarbox_{table} ({names}) SELECT {values} FROM numbers WHERE n <= {count} ORDER BY n")

    def _spread_over(self, *, days: int, count: int = SIZE, expired: int = EXPIRED) -> str:
        """Return ascending times within a retention period, except that the first rows are twice as old."""
        step = (days - 1) * DAY // count
        return self._ago(f"CASE WHEN n <= {expired} THEN {2 * days * DAY} - n ELSE 3600 + ({count} - n) * {step} END")

    def _ago(self, seconds: str) -> str:
        return clock.after(self._connection, f"-({seconds})")

    def _uuid(self, number: str) -> str:
        return self._concat(_UUID_PREFIX, f"{_UUID_OFFSET} + {number}")

    def _concat(self, prefix: str, number: str) -> str:
        return f"CONCAT('{prefix}', {number})" if self._dialect == "mysql" else f"'{prefix}' || ({number})"

    def _divide(self, number: str, divisor: int) -> str:
        return f"({number}) {'DIV' if self._dialect == 'mysql' else '/'} {divisor}"
