"""The contract of a relay's store: who owns a partition, what is read, and what a settlement changes.

Subclass :class:`StoreConformance` in a test module and give it one fixture::

    class TestMyStore(StoreConformance):
        @pytest.fixture
        def under_test(self) -> StoreUnderTest: ...
"""

from __future__ import annotations

import pytest

from pillarbox_lab.conformance.store_harness import StoreHarness, StoreUnderTest
from pillarbox_lab.conformance.store_holding import HoldingConformance
from pillarbox_lab.conformance.store_owning import OwningConformance
from pillarbox_lab.conformance.store_reading import ReadingConformance
from pillarbox_lab.conformance.store_settling import SettlingConformance


class StoreConformance(OwningConformance, ReadingConformance, SettlingConformance, HoldingConformance):
    """What every store must do. A skip names the capability that it does not declare."""

    @pytest.fixture
    def harness(self, under_test: StoreUnderTest) -> StoreHarness:
        """The outbox, events and relays for it."""
        return StoreHarness(under_test)
