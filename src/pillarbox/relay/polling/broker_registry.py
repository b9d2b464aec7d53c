"""Stores which broker an outbox publishes to, as one row of ``outbox_incident``."""

from __future__ import annotations

import json
from functools import partial
from typing import Final

from sqlalchemy import Connection, select, text

from pillarbox.brokers.publishing import BrokerIdentity
from pillarbox.db import clock
from pillarbox.db import incidents as notes
from pillarbox.db.schema import NEVER, outbox_incident, outbox_partition
from pillarbox.errors import BrokerMismatchError
from pillarbox.logs import get_logger
from pillarbox.relay.polling.broker_record import BrokerRecord, check_broker
from pillarbox.relay.polling.connection import Database
from pillarbox.relay.polling.leases import Registration

log = get_logger("pillarbox.db")

_BODY: Final = select(outbox_incident.c.body).where(outbox_incident.c.incident_id == notes.BROKER)


class DatabaseBrokerRegistry:
    """Implements ports.BrokerRegistry for one relay."""

    def __init__(self, database: Database, registration: Registration) -> None:
        self._database = database
        self._registration = registration
        self._refused = False

    def check(self, broker: BrokerIdentity, *, connected: bool) -> None:
        """See ports.BrokerRegistry.check."""
        try:
            record = self._database.read(lambda connection: _decode(connection.scalar(_BODY)))
            if check_broker(record, broker, connected=connected) != record:
                self._database.write(partial(self._update, broker=broker))
        except BrokerMismatchError:
            self._refused = True
            self._database.write(partial(self._registration.want_share, wanted=False))
            raise
        if self._refused:
            self._database.write(partial(self._registration.want_share, wanted=True))
            self._refused = False

    def _update(self, connection: Connection, broker: BrokerIdentity) -> None:
        """Repeat the check under a lock: another relay may have written the record since it was read."""
        relay_id = self._registration.relay_id
        old = _lock_record(connection, relay_id)
        new = check_broker(old, broker, connected=True)
        assert new is not None
        _write_record(connection, new, relay_id)
        if old is not None and new.previous_ids != old.previous_ids:
            change = f"expected {old.broker}, found {broker}"
            notes.write(connection, notes.BROKER_CHANGED, by=relay_id, body=change)
            log.warning("the broker's identity has changed (%s); see `pillarbox runbook broker-changed`", change)


def switch_broker(connection: Connection, broker: BrokerIdentity, *, by: str, reason: str) -> BrokerIdentity | None:
    """Record ``broker`` as the outbox's broker, write an audit entry, and return the previous broker.

    All leases end in the same transaction. A relay that still uses the previous broker can then no longer mark events
    as sent, and it is refused when it acquires partitions again.
    """
    partitions = outbox_partition.c.partition_no
    connection.execute(select(partitions).order_by(partitions).with_for_update()).all()
    connection.execute(text(f"UPDATE outbox_partition SET owner = '', leased_until = '{NEVER}', in_flight_max_id = 0"))
    old = _lock_record(connection, by)
    _write_record(connection, BrokerRecord(broker), by)
    entry = {"action": "switch-broker", "reason": reason, "count": 1, "detail": f"was {old.broker}" if old else ""}
    notes.write(connection, notes.ACTION, by=by, subject=str(broker), body=json.dumps(entry))
    return old.broker if old else None


def _lock_record(connection: Connection, by: str) -> BrokerRecord | None:
    """Lock the row until the transaction ends. An empty row is inserted first, because a missing row has no lock."""
    insert = (
        "INSERT INTO outbox_incident (incident_id, kind, reported_at, reported_by, subject, body, first_id, last_id)"
        f" VALUES (:name, :name, {clock.now(connection)}, :by, '', '', 0, 0)"
    )
    is_mysql = connection.dialect.name in ("mysql", "mariadb")
    if_exists = "ON DUPLICATE KEY UPDATE first_id = 0" if is_mysql else "ON CONFLICT DO NOTHING"
    connection.execute(text(f"{insert} {if_exists}"), {"name": notes.BROKER, "by": by[:255]})
    return _decode(connection.scalar(_BODY.with_for_update()))


def _write_record(connection: Connection, record: BrokerRecord, by: str) -> None:
    body = json.dumps({**record.broker._asdict(), "previous_ids": record.previous_ids})
    notes.write(connection, notes.BROKER, by=by, subject=str(record.broker), body=body, incident_id=notes.BROKER)


def _decode(body: str | None) -> BrokerRecord | None:
    if not body:
        return None
    try:
        fields = json.loads(body)
        broker = BrokerIdentity(*(fields[name] for name in BrokerIdentity._fields))
        return BrokerRecord(broker._replace(addresses=tuple(broker.addresses)), tuple(fields["previous_ids"]))
    except (ValueError, KeyError, TypeError):
        # No broker matches this record, so relays refuse to publish until `switch-broker` replaces it.
        return BrokerRecord(BrokerIdentity("a broker whose record in outbox_incident is damaged"))
