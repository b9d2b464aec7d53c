"""Reading deliveries in order and within a memory limit, and polling for work.

An event has one delivery for each destination. A ready delivery (in ``pillarbox_ready``) can be published now. A parked
one (in ``pillarbox_parked``) has to wait, for example because of a hold, which blocks an ordering key or a destination
after a failure. A ``Span`` is a range of row IDs in one partition.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, cast

from sqlalchemy import Connection

from pillarbox.core.relay.sql.parked import any_due_sql
from pillarbox.core.relay.sql.statements import ALWAYS, Condition, SizedRow, Statements, in_span_sql, sql_list
from pillarbox.core.relay.store import EVERY_KEY, DanglingDelivery, Delivery, OrderingKey, PendingWork, ReadResult, Span
from pillarbox.db import clock
from pillarbox.db.dialects import dialect_of
from pillarbox.db.raw_sql import fetch

_INITIAL_PAYLOAD_ESTIMATE: Final = 65_536.0


class DeliveryReader:
    """Reads the deliveries of one relay. If recent payloads were large, it requests fewer rows.

    Each query checks the partition's owner, but not its fencing token. That is enough, because relay IDs are unique and
    the token changes only when a partition is acquired. The thread that reads is also the one that acquires partitions,
    so a relay cannot lose and reacquire a partition during a read.
    """

    def __init__(self, statements: Statements, owner: str) -> None:
        self._statements = statements
        self._owner = owner
        self._payload_estimate = _INITIAL_PAYLOAD_ESTIMATE

    def read(
        self,
        connection: Connection,
        spans: Sequence[Span],
        limit: int,
        max_bytes: int,
        held_hashes: Collection[int],
        only_if: Condition = ALWAYS,
    ) -> ReadResult:
        """Read ready rows. Payloads are omitted for ``held_hashes``, the hashes of blocked keys. See ``Store.read``."""
        limit, spans = self._row_limit(limit, max_bytes), sorted(spans)
        if not spans or limit < 1:
            return ReadResult((), (), False)
        rows: list[SizedRow] = []
        # A database server reads all spans in one query. SQLite needs one query for each span.
        for group in [spans] if self._statements.has_server else [[span] for span in spans]:
            from_clause, parameters = self._statements.ready_from_clause(group, limit - len(rows), self._owner, only_if)
            rows += self._statements.read_rows(connection, from_clause, parameters, held_hashes)
            if len(rows) >= limit:
                break
        return self._build_result(connection, rows, limit, max_bytes)

    def read_parked(self, connection: Connection, ordering_key: OrderingKey, limit: int, max_bytes: int) -> ReadResult:
        """Read the parked rows that one hold blocks. See ``Store.read_parked``."""
        limit = self._row_limit(limit, max_bytes)
        if limit < 1:
            return ReadResult((), (), False)
        partition_no, key_hash, destination_hash = ordering_key
        dialect = self._statements.dialect
        tables, key_filter = f"pillarbox_parked r{dialect.force_index()}", f"r.key_hash = {key_hash:d}"
        if key_hash == EVERY_KEY:  # The hold is on a whole destination. Skip the keys that also have their own hold.
            tables += (
                f" LEFT JOIN pillarbox_hold h{dialect.force_index()} ON h.partition_no = r.partition_no"
                " AND h.key_hash = r.key_hash AND h.destination_hash = r.destination_hash"
            )
            key_filter = "h.key_hash IS NULL"
        from_clause = (
            f"{tables} {self._statements.join_event}"
            f" WHERE r.partition_no = {partition_no:d} AND {key_filter}"
            f" AND r.destination_hash = {destination_hash:d} AND r.state IN ('HELD', 'RETRY')"
            f" AND (SELECT p.owner FROM pillarbox_partition p WHERE p.partition_no = {partition_no:d})"
            f" = {dialect.placeholder} ORDER BY r.partition_no, r.key_hash, r.id, r.destination_no LIMIT {limit:d}"
        )
        rows = self._statements.read_rows(connection, from_clause, (self._owner,), ())
        return self._build_result(connection, rows, limit, max_bytes)

    def _row_limit(self, limit: int, max_bytes: int) -> int:
        """Return the number of rows to request: 25% more than are expected to fit, but at most ``limit``."""
        return min(limit, max(1, int(max_bytes / max(self._payload_estimate, 1.0) * 1.25)))

    def _build_result(
        self, connection: Connection, sized_rows: list[SizedRow], limit: int, max_bytes: int
    ) -> ReadResult:
        """Keep the rows that fit into ``max_bytes``, but at least one. Fetch large payloads, which the query omits."""
        total_size = sum([size for _, size in sized_rows])
        if sized_rows:  # The estimate rises at once, but each read lowers it by at most a factor of 4.
            self._payload_estimate = max(total_size / len(sized_rows), self._payload_estimate / 4)
        more = len(sized_rows) >= limit
        rows = [row for row, _ in sized_rows]
        if total_size <= max_bytes and {*map(type, rows)} <= {Delivery}:  # No row lacks its event or its payload.
            return ReadResult(cast("list[Delivery]", rows), [], more)

        deliveries: list[Delivery] = []
        dangling: list[DanglingDelivery] = []
        used_bytes = 0
        for row, size in sized_rows:
            if used_bytes and used_bytes + size > max_bytes:  # Stop here, so that no smaller event overtakes this one.
                return ReadResult(deliveries, dangling, True)
            message = row.message
            if message is not None and message.payload is None:
                payload = self._statements.read_payload(connection, row.key.id)
                message = None if payload is None else message._replace(payload=payload)
            if message is None:  # The event has been deleted, which leaves this delivery dangling.
                dangling.append(DanglingDelivery(*row[:4]))
            else:
                used_bytes += size
                deliveries.append(Delivery(*row[:4], message))
        return ReadResult(deliveries, dangling, more)


def poll(
    connection: Connection, statements: Statements, spans: Sequence[Span], extra_flag_sql: str
) -> tuple[PendingWork, bool]:
    """Check for work with one query, in which each subquery stops at its first row.

    To save a round trip, the query also evaluates the caller's boolean expression ``extra_flag_sql``. The value of
    that expression is the second return value.
    """
    dialect = statements.dialect
    partition_nos = sorted({span.partition_no for span in spans})
    any_ready = statements.any_ready_sql(spans) if spans else "1 = 0"
    any_released_hold = (
        f"EXISTS (SELECT 1 FROM pillarbox_hold{dialect.force_index('pillarbox_hold_mode')}"
        f" WHERE mode = 'drain' AND partition_no IN ({sql_list(partition_nos)}))"
    )
    conditions = (any_ready, any_due_sql(dialect, partition_nos), any_released_hold)
    flags = ", ".join(f"CASE WHEN {condition} THEN 1 ELSE 0 END" for condition in conditions)
    is_alive = clock.is_leased(connection, "alive_until")
    relay_count = f"SELECT COUNT(*) FROM pillarbox_relay WHERE wants_partitions AND {is_alive}"
    sql = f"SELECT {flags}, ({relay_count}), {extra_flag_sql}"
    ready, due, drain, relays, extra_flag = fetch(connection, sql)[0]
    return PendingWork(bool(ready), bool(due), bool(drain), relays), bool(extra_flag)


def find_stragglers(connection: Connection, spans: Sequence[Span]) -> list[int]:
    """Return the partitions that have a ready row before their span (``id <= span.after``). Normal reads miss it."""
    if not spans:
        return []
    dialect = dialect_of(connection)
    # SQLite allows LIMIT inside a UNION only in a derived table.
    selects = [
        f"SELECT partition_no FROM (SELECT r.partition_no FROM pillarbox_ready r{dialect.force_index()}"
        f" WHERE {in_span_sql(Span(number, 0, after_id))} LIMIT 1) s{number}"
        for number, after_id, _ in spans
    ]
    return sorted(row[0] for row in fetch(connection, " UNION ALL ".join(selects)))
