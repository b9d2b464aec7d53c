"""The conformance suite for consuming from a broker.

It checks that each event is applied exactly once, and that its message is acknowledged only after the commit.

Subclass `ConsumerConformance` in a test module and define two fixtures:

    class TestMyBroker(ConsumerConformance):
        @pytest.fixture
        def under_test(self) -> BrokerUnderTest: ...

        @pytest.fixture
        def database(self) -> Engine: ...  # must have the inbox table (pillarbox init --part inbox)

The suite creates the tables `conformance_effect` and `conformance_only_once` in the database.

The other `consumer_*` modules contain further suites that take the same fixtures.
"""

from __future__ import annotations

from pillarbox_lab.conformance.consumer_deliveries import DeliveryConformance
from pillarbox_lab.conformance.consumer_harness import BrokerUnderTest, ConsumerCapabilities
from pillarbox_lab.conformance.consumer_operations import OperationsConformance
from pillarbox_lab.conformance.consumer_parking import HoldConformance
from pillarbox_lab.conformance.consumer_positions import PositionConformance
from pillarbox_lab.conformance.consumer_transactions import TransactionConformance


class ConsumerConformance(
    DeliveryConformance, HoldConformance, PositionConformance, OperationsConformance, TransactionConformance
):
    """The tests that a broker's adapter must pass, run against one database."""


__all__ = [
    "BrokerUnderTest",
    "ConsumerCapabilities",
    "ConsumerConformance",
    "DeliveryConformance",
    "HoldConformance",
    "OperationsConformance",
    "PositionConformance",
    "TransactionConformance",
]
