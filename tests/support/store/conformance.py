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

from tests.support.store.harness import StoreHarness, StoreUnderTest
from tests.support.store.holds import HoldConformance
from tests.support.store.leases import LeaseConformance
from tests.support.store.reading import ReadingConformance
from tests.support.store.settling import SettlingConformance


class StoreConformance(LeaseConformance, ReadingConformance, SettlingConformance, HoldConformance):
    """All store tests. A test is skipped if it needs a capability that the store does not declare."""

    @pytest.fixture
    def harness(self, under_test: StoreUnderTest) -> StoreHarness:
        return StoreHarness(under_test)
