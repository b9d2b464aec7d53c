"""The conformance suite for consuming from a broker.

It checks that each event is applied exactly once, and that its message is acknowledged only after the commit.

Subclass `ConsumerConformance` in a test module and define two fixtures:

    class TestMyBroker(ConsumerConformance):
        @pytest.fixture
        def under_test(self) -> BrokerUnderTest: ...

        @pytest.fixture
        def database(self) -> Engine: ...  # must have the inbox table (pillarbox init --part inbox)

The suite creates the tables `conformance_effect` and `conformance_only_once` in the database.

To test only a new broker, subclass `DeliveryConformance` and `HoldConformance`. To test only a new database, subclass
`TransactionConformance`. The other `consumer_*` modules contain further suites that take the same fixtures.
"""

from __future__ import annotations

from pillarbox_lab.conformance.consumer_deliveries import DeliveryConformance
from pillarbox_lab.conformance.consumer_harness import BrokerUnderTest, ConsumerCapabilities
from pillarbox_lab.conformance.consumer_parking import HoldConformance
from pillarbox_lab.conformance.consumer_transactions import TransactionConformance


class ConsumerConformance(DeliveryConformance, HoldConformance, TransactionConformance):
    """All delivery, hold and transaction tests, run against one broker and one database."""


__all__ = [
    "BrokerUnderTest",
    "ConsumerCapabilities",
    "ConsumerConformance",
    "DeliveryConformance",
    "HoldConformance",
    "TransactionConformance",
]
