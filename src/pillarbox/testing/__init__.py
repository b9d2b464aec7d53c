"""Helpers for testing an application: event recording and fault injection.

Names are imported on first use, because pytest imports this package for its plugin in every run. The conformance suites
for stores, publishers and sources are in ``pillarbox_lab.conformance``.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pillarbox.support.faultpoints import FAULT_POINTS, reach
    from pillarbox.support.test_mode import enable_test_mode
    from pillarbox.testing.exactly_once import assert_exactly_once_effect
    from pillarbox.testing.faults import fail_at, stall_at
    from pillarbox.testing.recorder import CommittedEvent, CommittedEvents, OutboxRecorder

_NAMES_BY_MODULE = {
    "pillarbox.support.faultpoints": ["FAULT_POINTS", "reach"],
    "pillarbox.support.test_mode": ["enable_test_mode"],
    "pillarbox.testing.exactly_once": ["assert_exactly_once_effect"],
    "pillarbox.testing.faults": ["fail_at", "stall_at"],
    "pillarbox.testing.recorder": ["CommittedEvent", "CommittedEvents", "OutboxRecorder"],
}

__all__ = [
    "FAULT_POINTS",
    "CommittedEvent",
    "CommittedEvents",
    "OutboxRecorder",
    "assert_exactly_once_effect",
    "enable_test_mode",
    "fail_at",
    "reach",
    "stall_at",
]


if not TYPE_CHECKING:  # A type checker that sees __getattr__ would accept every misspelled name.

    def __getattr__(name: str) -> object:
        for module, names in _NAMES_BY_MODULE.items():
            if name in names:
                return getattr(import_module(module), name)
        raise AttributeError(f"module 'pillarbox.testing' has no attribute {name!r}")
