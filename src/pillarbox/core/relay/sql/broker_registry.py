"""Records which broker an outbox publishes to, and prevents a relay from publishing to another one.

The record is stored in `pillarbox_state`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from functools import partial
from typing import Final, NamedTuple

from sqlalchemy import Connection, select, text

from pillarbox.brokers.publishing import BrokerIdentity, Publisher
from pillarbox.core.relay.sql.leases import NO_OWNER
from pillarbox.core.relay.sql.registration import Registration
from pillarbox.db.connections.persistent_connection import TransactionRunner
from pillarbox.db.queries import incidents
from pillarbox.db.queries.audit_log import Action
from pillarbox.db.queries.outbox_state import write_state
from pillarbox.db.schema import outbox_partition, outbox_state
from pillarbox.errors import BrokerMismatchError, BrokerUnavailableError
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.db")
relay_log = get_logger("pillarbox.relay")

_COLUMNS: Final = tuple(f"broker_{name}" for name in (*BrokerIdentity._fields, "previous_ids"))
_MAX_LIST_LENGTH: Final = 32  # The record keeps at most this many addresses, and this many previous cluster IDs.
_LOOPBACK: Final = ("localhost:", "127.", "[::1]:")


class BrokerRecord(NamedTuple):
    """The broker that an outbox publishes to.

    ``previous_ids`` are the cluster IDs that the broker reported earlier. If a RabbitMQ cluster has no configured name,
    each node reports its own name as the cluster ID. Reconnecting to a known node must not count as a change.
    """

    broker: BrokerIdentity
    previous_ids: tuple[str, ...] = ()


def check_broker(record: BrokerRecord | None, broker: BrokerIdentity, *, connected: bool) -> BrokerRecord | None:
    """Compare a relay's broker with the record, and return the record as it should be stored.

    Args:
        record: The stored record, or None if no relay has connected to a broker yet.
        broker: The relay's broker.
        connected: Whether the relay has reached its broker. If not, only the type and the namespace (such as a virtual
            host) are compared. The record then does not change, so a mistyped address is never recorded.

    Raises:
        BrokerMismatchError: The relay must not publish (PB-155).
    """
    if record is None:
        return BrokerRecord(broker) if connected else None

    recorded = record.broker
    if recorded.type != broker.type:
        raise _mismatch(recorded, broker, "The broker types differ.")

    # A publisher may learn the last parts of its namespace only when it connects, such as a PostgreSQL schema.
    may_be_incomplete = not connected and recorded.namespace.startswith(f"{broker.namespace}, ")
    namespaces_differ = recorded.namespace and broker.namespace and recorded.namespace != broker.namespace
    if namespaces_differ and not may_be_incomplete:
        raise _mismatch(
            recorded, broker, "The namespaces differ, so the existing consumers would not receive the messages."
        )

    if not connected or not broker.addresses:
        return record
    if not recorded.addresses:
        return BrokerRecord(broker)

    if set(recorded.addresses).isdisjoint(broker.addresses):
        if not (recorded.cluster_id and broker.cluster_id):
            raise _mismatch(recorded, broker, "The addresses differ, and there is no cluster ID to compare.")
        if (recorded.cluster_id, recorded.version) != (broker.cluster_id, broker.version):
            raise _mismatch(recorded, broker, "Both the address and the cluster identity differ.")

    return _updated_record(record, broker)


def _updated_record(record: BrokerRecord, broker: BrokerIdentity) -> BrokerRecord:
    recorded = record.broker
    if not broker.cluster_id or broker.cluster_id in record.previous_ids:
        return record

    if recorded.cluster_id not in ("", broker.cluster_id):
        previous_ids = _deduplicate((recorded.cluster_id, *record.previous_ids))
        return BrokerRecord(recorded._replace(cluster_id=broker.cluster_id, version=broker.version), previous_ids)

    # A loopback address is often a tunnel and may later lead to a different broker, so it is not added to the record.
    added = (address for address in broker.addresses if not address.startswith(_LOOPBACK))
    addresses = _deduplicate((*recorded.addresses, *added))
    return record._replace(broker=broker._replace(addresses=addresses))


def _deduplicate(values: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(values))[:_MAX_LIST_LENGTH]


def _mismatch(recorded: BrokerIdentity, broker: BrokerIdentity, reason: str) -> BrokerMismatchError:
    return BrokerMismatchError(
        f"This outbox publishes to {recorded}, but this relay is configured for {broker}. {reason}"
    )


class BrokerGuard:
    """Checks the broker at start-up, when its identity changes, and whenever the relay has acquired partitions.

    ``pillarbox switch-broker`` ends all leases. A running relay then has to acquire its partitions again, so it notices
    the switch without polling. If the broker is the wrong one, the check is repeated every ``interval`` seconds.
    ``registry`` stores which broker the outbox publishes to. Without a registry, every broker is accepted.
    """

    def __init__(self, registry: BrokerRegistry | None, publisher: Publisher, interval: float) -> None:
        self._registry = registry
        self._publisher = publisher
        self._interval = interval
        self._last_check_inputs: tuple[BrokerIdentity, bool, int] | None = None
        self._retry_at = 0.0
        self._may_publish = registry is None
        self.connected = False
        self.refusal: BrokerMismatchError | None = None

    def check(self, acquired_count: int, now: float) -> BrokerMismatchError | None:
        """Return the reason why the relay must not publish, or None. Called on the relay's main thread.

        Args:
            acquired_count: The number of partitions that the relay has acquired since it started.
            now: The monotonic time in seconds.
        """
        if self._registry is None:
            return None

        # Another thread may connect at any time. Read `connected` before the identity, so that if it is True, the
        # identity includes what the broker reports on connecting, such as Kafka's cluster ID.
        connected = self.connected
        broker = self._publisher.identity()

        inputs = (broker, connected, acquired_count)
        is_retry_due = self.refusal is not None and now >= self._retry_at
        if inputs == self._last_check_inputs and not is_retry_due:
            return self.refusal

        try:
            self._registry.check(broker, connected=connected)
        except BrokerMismatchError as error:
            if str(error) != str(self.refusal):
                relay_log.error("the relay refuses to publish: %s", error)
            self.refusal = error
            self._retry_at = now + self._interval
        else:
            if self.refusal is not None:
                relay_log.info("the outbox now publishes to %s; the relay resumes", broker)
            self.refusal = None

        self._last_check_inputs = inputs
        self._may_publish = connected and self.refusal is None
        return self.refusal

    def require_checked_broker(self) -> None:
        """Raise BrokerUnavailableError unless the broker has passed the check. Called before each batch is published.

        If the broker was unreachable at start-up, this method connects to it and still raises the error. The batch
        stays in the outbox, and the main thread checks the broker before the next attempt.
        """
        if self._may_publish:
            return

        if not self.connected:
            self._publisher.open()
            self.connected = True
        raise BrokerUnavailableError("The broker is reachable, but its identity has not been accepted yet.")


class BrokerRegistry:
    """Compares one relay's broker with the record. The first relay that connects to a broker creates the record."""

    def __init__(self, database: TransactionRunner, registration: Registration) -> None:
        self._database = database
        self._registration = registration
        self._refused = False

    def check(self, broker: BrokerIdentity, *, connected: bool) -> None:
        """If the broker is not the recorded one, put this relay on standby and raise BrokerMismatchError."""
        try:
            record = self._database.read(_read_record)
            if check_broker(record, broker, connected=connected) != record:
                self._database.write(partial(self._update, broker=broker))
        except BrokerMismatchError:
            self._refused = True
            self._database.write(partial(self._registration.set_standby, standby=True))
            raise

        if self._refused:
            self._database.write(partial(self._registration.set_standby, standby=False))
            self._refused = False

    def _update(self, connection: Connection, broker: BrokerIdentity) -> None:
        """Repeat the check under a lock: another relay may have written the record since it was read."""
        relay_id = self._registration.relay_id
        old = _lock_record(connection)
        new = check_broker(old, broker, connected=True)
        assert new is not None
        _write_record(connection, new)

        if old is not None and new.previous_ids != old.previous_ids:
            change = f"expected {old.broker}, found {broker}"
            incidents.write(connection, incidents.BROKER_CHANGED, by=relay_id, detail=change)
            log.warning("the broker's identity has changed (%s); see `pillarbox runbook broker-changed`", change)


def read_broker(connection: Connection) -> BrokerIdentity | None:
    """Return the broker that the outbox publishes to, or None if no relay has connected to one yet."""
    record = _read_record(connection)
    return record.broker if record else None


def switch_broker(connection: Connection, broker: BrokerIdentity, *, by: str, reason: str) -> BrokerIdentity | None:
    """Record ``broker`` as the outbox's broker, write an audit entry, and return the previous broker.

    All leases end in the same transaction. A relay that still uses the previous broker can then no longer mark events
    as sent. When that relay acquires partitions again, its broker check fails and it stops publishing.
    """
    partitions = outbox_partition.c.partition_no
    connection.execute(select(partitions).order_by(partitions).with_for_update()).all()
    connection.execute(text(f"UPDATE pillarbox_partition SET {NO_OWNER}, in_flight_max_id = 0"))

    old = _lock_record(connection)
    _write_record(connection, BrokerRecord(broker))

    detail = f"was {old.broker}" if old else None
    Action("switch-broker", str(broker), by, reason).record(connection, 1, detail=detail)
    return old.broker if old else None


def _lock_record(connection: Connection) -> BrokerRecord | None:
    write_state(connection)  # This locks the row, and creates it if it is missing.
    return _read_record(connection, lock=True)


def _write_record(connection: Connection, record: BrokerRecord) -> None:
    kind, addresses, *identity = record.broker
    values = kind, json.dumps(addresses), *identity, json.dumps(record.previous_ids)
    write_state(connection, **dict(zip(_COLUMNS, values, strict=True)))


def _read_record(connection: Connection, *, lock: bool = False) -> BrokerRecord | None:
    query = select(*outbox_state.c[_COLUMNS]).where(outbox_state.c.broker_type.is_not(None))
    if lock:
        query = query.with_for_update()

    row = connection.execute(query).first()
    if row is None:
        return None

    kind, addresses, *identity, previous_ids = row
    try:
        broker = BrokerIdentity(kind, tuple(json.loads(addresses)), *identity)
        return BrokerRecord(broker, tuple(json.loads(previous_ids)))
    except (ValueError, TypeError):
        # No broker matches this record, so relays refuse to publish until `switch-broker` replaces it.
        return BrokerRecord(BrokerIdentity("a broker whose record in pillarbox_state is damaged"))
