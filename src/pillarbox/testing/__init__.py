"""Helpers for testing an application: event recording, in-memory brokers, a fake clock and fault injection.

Names are imported on first use, because pytest imports this package for its plugin in every run. The conformance suites
for stores, publishers and sources are in ``pillarbox_lab.conformance``.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pillarbox.brokers.memory.publisher import MemoryPublisher
    from pillarbox.brokers.memory.source import MemoryBroker
    from pillarbox.clock import FakeClock
    from pillarbox.faultpoints import FAULT_POINTS, reach
    from pillarbox.test_mode import enable_test_mode
    from pillarbox.testing.exactly_once import assert_exactly_once_effect
    from pillarbox.testing.faults import fail_at, kill_at, stall_at
    from pillarbox.testing.proxy import FaultProxy
    from pillarbox.testing.recorder import CommittedEvent, CommittedEvents, OutboxRecorder

_MODULE_BY_NAME = {
    "CommittedEvent": "pillarbox.testing.recorder",
    "CommittedEvents": "pillarbox.testing.recorder",
    "FakeClock": "pillarbox.clock",
    "FAULT_POINTS": "pillarbox.faultpoints",
    "FaultProxy": "pillarbox.testing.proxy",
    "MemoryBroker": "pillarbox.brokers.memory.source",
    "MemoryPublisher": "pillarbox.brokers.memory.publisher",
    "OutboxRecorder": "pillarbox.testing.recorder",
    "assert_exactly_once_effect": "pillarbox.testing.exactly_once",
    "enable_test_mode": "pillarbox.test_mode",
    "fail_at": "pillarbox.testing.faults",
    "kill_at": "pillarbox.testing.faults",
    "reach": "pillarbox.faultpoints",
    "stall_at": "pillarbox.testing.faults",
}

__all__ = [
    "FAULT_POINTS",
    "CommittedEvent",
    "CommittedEvents",
    "FakeClock",
    "FaultProxy",
    "MemoryBroker",
    "MemoryPublisher",
    "OutboxRecorder",
    "assert_exactly_once_effect",
    "enable_test_mode",
    "fail_at",
    "kill_at",
    "reach",
    "stall_at",
]


if not TYPE_CHECKING:  # A type checker that sees __getattr__ would accept every misspelled name.

    def __getattr__(name: str) -> object:
        module = _MODULE_BY_NAME.get(name)
        if module is None:
            raise AttributeError(f"module 'pillarbox.testing' has no attribute {name!r}")
        return getattr(import_module(module), name)
