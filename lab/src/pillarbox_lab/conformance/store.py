"""The conformance suite for a relay's `Store`: leases, reading events, recording results and holds.

A *hold* blocks the later events of a key or a destination after an event has failed.

Subclass `StoreConformance` in a test module and define one fixture:

    class TestMyStore(StoreConformance):
        @pytest.fixture
        def under_test(self) -> StoreUnderTest: ...

`pillarbox.core.relay.store` documents the protocol and its terms.
"""

from __future__ import annotations

import pytest

from pillarbox_lab.conformance.store_harness import StoreHarness, StoreUnderTest
from pillarbox_lab.conformance.store_holds import HoldConformance
from pillarbox_lab.conformance.store_leases import LeaseConformance
from pillarbox_lab.conformance.store_reading import ReadingConformance
from pillarbox_lab.conformance.store_settling import SettlingConformance


class StoreConformance(LeaseConformance, ReadingConformance, SettlingConformance, HoldConformance):
    """All store tests. A test is skipped if it needs a capability that the store does not declare."""

    @pytest.fixture
    def harness(self, under_test: StoreUnderTest) -> StoreHarness:
        return StoreHarness(under_test)
