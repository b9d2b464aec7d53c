"""Change the destination of unsent events, for example because its name is misspelled.

The redirected deliveries stay in `pillarbox_parked`, behind a released hold on the new destination. The relay therefore
treats them like events after an outage: it publishes them in order, and before the newer events of that destination.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, bindparam, case, literal, null, or_, select, text, update

from pillarbox.core.relay.sql.repair.changes import check_operator_name, write_audit_records
from pillarbox.core.relay.sql.repair.unsent import revoke_leases, update_parked
from pillarbox.core.relay.sql.statements import PARKED
from pillarbox.core.relay.store import EVERY_KEY
from pillarbox.db import clock, modes
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects import dialect_of, with_index
from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.db.schema import outbox_event, outbox_hold, outbox_parked, outbox_ready
from pillarbox.db.sql.audit_log import OpenAuditEntry
from pillarbox.db.sql.event_rows import (
    WAITING_STATES,
    destination_of,
    quote_states,
    read_highest_id,
    read_partition_count,
)
from pillarbox.db.sql.outbox_state import read_mode
from pillarbox.errors import ConfigError, UnsupportedWithDebeziumError
from pillarbox.events.destination import Topic, is_task, split_task_destination, task_queue
from pillarbox.events.partitions import hash_of

BATCH_SIZE: Final = 1_000
"""The most deliveries that one transaction changes. The transaction makes the partition's relay wait."""

_KEYS_PER_STATEMENT: Final = 250
_event: Final = outbox_event.c


@dataclass(frozen=True, slots=True)
class Redirect:
    """Redirects the unsent deliveries of the destination `old`, including scheduled ones and dead letters, to `new`.

    Raises:
        ConfigError: The two names are equal, they are for different kinds of message, or `by` is empty or too long
            (PB-001).
        NoDestinationError: `new` is not a valid name.
    """

    old: str
    new: str
    by: str
    reason: str

    def __post_init__(self) -> None:
        check_operator_name(self.by)
        _check_new_name(self.old, self.new)
        if self.new == self.old:
            raise ConfigError(f"Both destinations are {self.old!r}.", fix="Pass the wrong name, then the right name.")

    def count(self, transactions: Transactions) -> int:
        """Return the number of deliveries that `run` would redirect."""
        partition_nos, highest_id = transactions.read(_read_scope)
        total = 0
        for partition_no in partition_nos:
            total += transactions.read(partial(self._count_rows, partition_no=partition_no, highest_id=highest_id))
        return total

    def run(self, transactions: Transactions, on_in_flight: Callable[[str], None] = lambda event_id: None) -> int:
        """Redirect the deliveries that exist now, and return their number. It is safe to interrupt and to repeat this.

        `on_in_flight` gets the ID of each redirected event that a relay may also have published to `old`.

        Raises:
            UnsupportedWithDebeziumError: Debezium publishes the outbox (PB-114).
        """
        partition_nos, highest_id = transactions.read(_read_scope)
        action = OpenAuditEntry("redirect", f"{self.old} → {self.new}", self.by, self.reason)

        total = 0
        for partition_no in partition_nos:
            read_batch = partial(self._read_batch, partition_no=partition_no, highest_id=highest_id)
            in_flight_max_id = 0
            while transactions.read(read_batch):  # Leave the relay alone if its partition has nothing to redirect.
                redirect = partial(self._redirect_batch, partition_no=partition_no, read=read_batch, action=action)
                rows, revoked_max_id = transactions.write(redirect)
                total += len(rows)

                in_flight_max_id = max(in_flight_max_id, revoked_max_id)
                for row in rows:
                    if row.id <= in_flight_max_id and row.state not in ("DEAD", "SCHEDULED"):
                        on_in_flight(row.event_id)

        return total

    def _count_rows(self, connection: Connection, partition_no: int, highest_id: int) -> int:
        return sum(1 for _ in self._iter_rows(connection, partition_no, highest_id))

    def _read_batch(self, connection: Connection, partition_no: int, highest_id: int) -> list[Any]:
        """Return one row more than fits into a batch, which shows whether the batch is the last one."""
        rows = list(self._iter_rows(connection, partition_no, highest_id, enough=BATCH_SIZE + 1))
        return rows[: BATCH_SIZE + 1]

    def _iter_rows(
        self, connection: Connection, partition_no: int, highest_id: int, enough: int | None = None
    ) -> Iterator[Any]:
        """Yield a partition's unsent deliveries, the oldest of each key first. Stop some time after `enough` rows."""
        in_json = _event.more_destinations.contains(json.dumps(self.old, ensure_ascii=False), autoescape=True)
        parked_columns = select(*outbox_parked.c["state", "cause", "error"])
        queries = {
            outbox_parked: parked_columns.where(outbox_parked.c.state.in_((*WAITING_STATES, "DEAD"))),
            outbox_ready: select(literal("PENDING").label("state"), null().label("cause"), literal("").label("error")),
        }

        matches = 0
        for table, columns in queries.items():
            is_first_destination = (table.c.destination_no == 0) & (_event.destination == self.old)
            # With an inner join, PostgreSQL can search all events for a name that it expects to be rare, such as a
            # misspelled one. The CASE keeps it from turning the outer join into an inner one.
            may_match = case((or_(is_first_destination, in_json), True), else_=False)
            query = (
                with_index(columns, table)
                .add_columns(*table.c["partition_no", "key_hash", "id", "destination_no", "attempts"])
                .add_columns(_event.event_id, _event.destination, _event.more_destinations)
                .select_from(table.outerjoin(outbox_event, _event.id == table.c.id))
                .where(table.c.partition_no == partition_no, table.c.id <= highest_id)
                .where(may_match)
                .order_by(*table.primary_key)
            )

            offset = 0
            page_size = 10 * BATCH_SIZE if enough is None else enough
            while enough is None or matches < enough:
                page = connection.execute(query.offset(offset).limit(page_size)).all()
                for row in page:
                    destination = destination_of(row.destination_no, row.destination, None, row.more_destinations)
                    if destination.name == self.old:
                        matches += 1
                        yield row

                if len(page) < page_size:
                    break
                offset += page_size

    def _redirect_batch(
        self,
        connection: Connection,
        partition_no: int,
        read: Callable[[Connection], list[Any]],
        action: OpenAuditEntry,
    ) -> tuple[list[Any], int]:
        """Return the redirected rows, and the partition's result of `revoke_leases`."""
        in_flight_max_id = revoke_leases(connection, [partition_no])[partition_no]
        remaining = read(connection)
        rows = remaining[:BATCH_SIZE]
        if not rows:
            return [], in_flight_max_id

        failed_ids = [row.id for row in rows if row.state not in ("SCHEDULED", "PENDING")]
        is_last_batch = len(remaining) == len(rows)
        if is_last_batch:
            _release_holds(connection, partition_no, self.old)
        if failed_ids:
            _add_released_hold(connection, partition_no, self.new, min(failed_ids))

        rows = _lock_unsent(connection, rows)  # Holds are locked before their rows.
        if not rows:
            return [], in_flight_max_id

        new_hash = hash_of(self.new)
        scheduled = [row for row in rows if row.state == "SCHEDULED"]
        update_parked(connection, scheduled, destination_hash=new_hash)

        failed = [row for row in rows if row.state not in ("SCHEDULED", "PENDING")]
        held = {"state": "HELD", "due_at": None, "attempts": 0, "cause": None, "error": f"redirected from {self.old}"}
        update_parked(connection, failed, destination_hash=new_hash, **held)
        _rename_destination(connection, rows, self.new)

        history = [
            {
                "id": row.id,
                "destination_no": row.destination_no,
                "attempts": row.attempts,
                "cause": row.cause,
                "error": row.error or f"waiting for {self.old}",
            }
            for row in rows
        ]
        write_audit_records(connection, history, "redirect", by=self.by, reason=self.reason)
        action.record(connection, len(rows))
        return rows, in_flight_max_id


def _lock_unsent(connection: Connection, rows: Sequence[Any]) -> list[Any]:
    """Lock the parked rows. Return the rows that nobody has discarded or canceled since they were read."""
    dialect = dialect_of(connection)
    is_unsent = f"state IN ({quote_states((*WAITING_STATES, 'DEAD'))})"
    parked = [row for row in rows if row.state != "PENDING"]
    keys = sorted((row.partition_no, row.key_hash, row.id, row.destination_no) for row in parked)

    locked: set[tuple[Any, ...]] = set()
    for chunk in chunked(keys, _KEYS_PER_STATEMENT):
        sql = dialect.select_by_keys(PARKED, "id, destination_no", chunk, where=is_unsent, lock=dialect.for_update())
        locked.update(map(tuple, fetch(connection, sql)))

    return [row for row in rows if row.state == "PENDING" or (row.id, row.destination_no) in locked]


def _check_new_name(old: str, new: str) -> None:
    """Refuse a destination that could not read the messages: events, Celery's tasks and Dramatiq's all differ."""
    if _describe_messages(old) != _describe_messages(new):
        raise ConfigError(
            f"{old!r} is for {_describe_messages(old)}, but {new!r} is for {_describe_messages(new)}.",
            fix="Redirect events to a topic or exchange, and tasks to a name such as celery:APPLICATION/QUEUE.",
        )

    if not is_task(new):
        Topic(new)  # This validates the name.
        return

    application, queue = split_task_destination(new)
    if application.endswith(":") or not queue:
        raise ConfigError(f"{new!r} lacks the application or the queue.", fix="Use a name such as celery:shop/mail.")

    task_queue(application, queue)


def _describe_messages(destination: str) -> str:
    if not is_task(destination):
        return "events"

    library, _, _ = destination.partition(":")
    return f"{library.capitalize()} tasks"


def _read_scope(connection: Connection) -> tuple[range, int]:
    """Return the partition numbers and the highest row ID."""
    if read_mode(connection) == modes.DEBEZIUM:
        raise UnsupportedWithDebeziumError(
            "Debezium reads each event's destination from the transaction log, so events cannot be redirected.",
            fix="Create the topic, and add it to the sources of your consumers.",
        )
    return range(read_partition_count(connection)), read_highest_id(connection)


def _release_holds(connection: Connection, partition_no: int, destination: str) -> None:
    """Release a destination's holds. The relay removes each of them when it finds that no event is left behind it."""
    matches = outbox_hold.c.partition_no == partition_no, outbox_hold.c.destination_hash == hash_of(destination)
    connection.execute(update(outbox_hold).where(*matches).values(mode="drain", due_at=text(clock.now(connection))))


def _add_released_hold(connection: Connection, partition_no: int, destination: str, head_id: int) -> None:
    """Add a released hold on the whole destination, unless the destination already has a hold."""
    dialect = dialect_of(connection)
    sql = (
        "INSERT INTO pillarbox_hold (partition_no, key_hash, destination_hash, mode, head_id, due_at,"
        " since, destination,"
        f" reason) VALUES ({partition_no:d}, {EVERY_KEY}, {hash_of(destination):d}, 'drain', {head_id:d},"
        f" {dialect.now}, {dialect.now}, :destination, 'redirected'){dialect.on_conflict_ignore('head_id')}"
    )
    connection.execute(text(sql), {"destination": destination})


def _rename_destination(connection: Connection, rows: Sequence[Any], name: str) -> None:
    """Change the destination's name in the events. The routing key stays the same."""
    first_ids = sorted(row.id for row in rows if row.destination_no == 0)
    if first_ids:
        connection.execute(update(outbox_event).where(_event.id.in_(first_ids)).values(destination=name))

    others: dict[int, list[list[str | None]]] = {}
    for row in rows:
        if row.destination_no > 0:
            names_and_routing_keys = others.setdefault(row.id, json.loads(row.more_destinations))
            name_and_routing_key = names_and_routing_keys[row.destination_no - 1]
            name_and_routing_key[0] = name

    if others:
        connection.execute(
            update(outbox_event).where(_event.id == bindparam("row_id")),
            [
                {"row_id": row_id, "more_destinations": json.dumps(pairs, ensure_ascii=False, separators=(",", ":"))}
                for row_id, pairs in sorted(others.items())
            ],
        )
