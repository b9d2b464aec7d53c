"""The rules that decide whether a relay's broker is the outbox's broker."""

import pytest

from pillarbox.brokers.publishing import BrokerIdentity
from pillarbox.core.relay.sql.broker_registry import BrokerRecord, check_broker
from pillarbox.errors import BrokerMismatchError

KNOWN = BrokerIdentity("amqp", ("a:1", "b:1"), "virtual host shop", "prod", "4.2")
RECORD = BrokerRecord(KNOWN)


@pytest.mark.parametrize(
    "change",
    [
        {"type": "kafka"},
        {"namespace": "virtual host test"},
        {"addresses": ("c:1",), "cluster_id": "staging"},
        {"addresses": ("c:1",), "cluster_id": ""},
        {"addresses": ("c:1",), "version": "3.10"},
    ],
    ids=str,
)
def test_a_different_broker_is_refused(change: dict) -> None:
    with pytest.raises(BrokerMismatchError, match="switch-broker"):
        check_broker(RECORD, KNOWN._replace(**change), connected=True)


@pytest.mark.parametrize(
    "broker", [KNOWN._replace(addresses=("b:1",)), KNOWN._replace(addresses=("127.0.0.1:9",)), BrokerIdentity("amqp")]
)
def test_fewer_hosts_a_tunnel_and_a_publisher_without_identity_leave_the_record_unchanged(
    broker: BrokerIdentity,
) -> None:
    assert check_broker(RECORD, broker, connected=True) == RECORD


def test_unreachable_broker_is_not_recorded_and_its_address_is_not_compared() -> None:
    typo = KNOWN._replace(addresses=("typo:1",), cluster_id="")
    assert check_broker(None, typo, connected=False) is None
    assert check_broker(RECORD, typo, connected=False) == RECORD


def test_a_broker_can_move_to_a_new_address_and_later_be_upgraded() -> None:
    moved = KNOWN._replace(addresses=("c:1",))
    record = check_broker(RECORD, moved, connected=True)
    record = check_broker(record, moved._replace(version="5.0"), connected=True)
    assert record == BrokerRecord(KNOWN._replace(addresses=("a:1", "b:1", "c:1"), version="5.0"))


def test_each_node_name_of_an_unnamed_cluster_counts_as_a_change_only_once() -> None:
    record = check_broker(RECORD, KNOWN._replace(cluster_id="node-2"), connected=True)
    assert record == BrokerRecord(KNOWN._replace(cluster_id="node-2"), ("prod",))
    assert check_broker(record, KNOWN, connected=True) == record
    with pytest.raises(BrokerMismatchError):  # the replaced cluster may still run at another address
        check_broker(record, KNOWN._replace(addresses=("old:1",)), connected=True)


def test_a_node_name_is_not_recorded_if_the_url_lists_several_nodes() -> None:
    record = check_broker(None, KNOWN._replace(cluster_id="rabbit@a"), connected=True)
    assert record == BrokerRecord(KNOWN._replace(cluster_id=""))
    assert check_broker(record, KNOWN._replace(cluster_id="rabbit@b"), connected=True) == record


def test_a_schema_is_compared_only_after_the_publisher_has_connected() -> None:
    broker = BrokerIdentity("database", ("db:5432",), "shop")
    record = BrokerRecord(broker._replace(namespace="shop, schema public"))
    assert check_broker(record, broker, connected=False) == record
    with pytest.raises(BrokerMismatchError):
        check_broker(record, broker, connected=True)
