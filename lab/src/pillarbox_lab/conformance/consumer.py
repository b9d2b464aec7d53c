"""The contract of a consumer and its source: each event's effect once, acknowledged only after its commit.

Subclass :class:`ConsumerConformance` in a test module and give it two fixtures::

    class TestMyBroker(ConsumerConformance):
        @pytest.fixture
        def under_test(self) -> BrokerUnderTest: ...

        @pytest.fixture
        def database(self) -> Engine: ...  # a database with the inbox table (pillarbox init --part inbox)

The suite makes two tables of its own in the database, ``conformance_effect`` and ``conformance_only_once``. The halves
can be run alone: ``DeliveryConformance`` for another broker, ``TransactionConformance`` for another database.
"""

from __future__ import annotations

from pillarbox_lab.conformance.consumer_deliveries import DeliveryConformance
from pillarbox_lab.conformance.consumer_harness import BrokerUnderTest, ConsumerCapabilities, DeadCopy
from pillarbox_lab.conformance.consumer_transactions import TransactionConformance


class ConsumerConformance(DeliveryConformance, TransactionConformance):
    """What a broker and a database must do together."""


__all__ = [
    "BrokerUnderTest",
    "ConsumerCapabilities",
    "ConsumerConformance",
    "DeadCopy",
    "DeliveryConformance",
    "TransactionConformance",
]
