"""Decides whether a relay's broker is the broker that its outbox publishes to."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from pillarbox.brokers.publishing import BrokerIdentity
from pillarbox.errors import BrokerMismatchError

_MAX_REMEMBERED: Final = 32
_LOOPBACK: Final = ("localhost:", "127.", "[::1]:")


class BrokerRecord(NamedTuple):
    """The broker that an outbox publishes to.

    ``previous_ids`` are the cluster IDs that its addresses reported earlier. The nodes of a RabbitMQ cluster without a
    configured name each report their own name, and reconnecting to a known node must not count as a change.
    """

    broker: BrokerIdentity
    previous_ids: tuple[str, ...] = ()


def check_broker(record: BrokerRecord | None, broker: BrokerIdentity, *, connected: bool) -> BrokerRecord | None:
    """Compare a relay's broker with the record, and return the record as it should be stored.

    Args:
        record: The stored record, or None if no relay has connected to a broker yet.
        broker: The relay's broker.
        connected: Whether the relay has reached its broker. If not, only the type and the namespace are compared and
            the record does not change, so a mistyped address is never recorded.

    Raises:
        BrokerMismatchError: The relay must not publish (PB-155).
    """
    if record is None:
        return BrokerRecord(broker) if connected else None
    known = record.broker
    if known.type != broker.type:
        raise _refusal(known, broker, "The broker types differ.")
    if known.namespace and broker.namespace and known.namespace != broker.namespace:
        raise _refusal(known, broker, "Consumers of one cannot receive messages published to the other.")
    if not connected or not broker.addresses:
        return record
    if not known.addresses:
        return BrokerRecord(broker)
    if set(known.addresses).isdisjoint(broker.addresses):
        if not (known.cluster_id and broker.cluster_id):
            raise _refusal(known, broker, "The addresses differ, and no cluster ID shows that it is the same broker.")
        if (known.cluster_id, known.version) != (broker.cluster_id, broker.version):
            raise _refusal(known, broker, "Both the address and the cluster identity differ.")
    return _updated(record, broker)


def _updated(record: BrokerRecord, broker: BrokerIdentity) -> BrokerRecord:
    known = record.broker
    if not broker.cluster_id or broker.cluster_id in record.previous_ids:
        return record
    if known.cluster_id not in ("", broker.cluster_id):
        previous_ids = _limited((known.cluster_id, *record.previous_ids))
        return BrokerRecord(known._replace(cluster_id=broker.cluster_id, version=broker.version), previous_ids)
    # A loopback address is often a tunnel. Later it may lead to a developer's own broker, so it is not added.
    added = (address for address in broker.addresses if not address.startswith(_LOOPBACK))
    return record._replace(broker=broker._replace(addresses=_limited((*known.addresses, *added))))


def _limited(values: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(values))[:_MAX_REMEMBERED]


def _refusal(known: BrokerIdentity, broker: BrokerIdentity, reason: str) -> BrokerMismatchError:
    return BrokerMismatchError(f"This outbox publishes to {known}, but this relay is configured for {broker}. {reason}")
