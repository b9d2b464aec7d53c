"""For tests of your own: twins in memory, a clock that stands still, and what the plugin's fixtures give.

``pillarbox_lab.conformance`` has the suites that hold a store, a publisher or a consumer's source to its contract.
Names are loaded when first used: pytest imports this package in every run, for its plugin.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pillarbox.brokers.memory.publisher import MemoryPublisher
    from pillarbox.brokers.memory.source import MemoryBroker
    from pillarbox.clock import FakeClock
    from pillarbox.testing.exactly_once import assert_exactly_once_effect
    from pillarbox.testing.recorder import CommittedEvent, CommittedEvents, OutboxRecorder

_WHERE = {
    "CommittedEvent": "pillarbox.testing.recorder",
    "CommittedEvents": "pillarbox.testing.recorder",
    "FakeClock": "pillarbox.clock",
    "MemoryBroker": "pillarbox.brokers.memory.source",
    "MemoryPublisher": "pillarbox.brokers.memory.publisher",
    "OutboxRecorder": "pillarbox.testing.recorder",
    "assert_exactly_once_effect": "pillarbox.testing.exactly_once",
}

__all__ = [
    "CommittedEvent",
    "CommittedEvents",
    "FakeClock",
    "MemoryBroker",
    "MemoryPublisher",
    "OutboxRecorder",
    "assert_exactly_once_effect",
]


if not TYPE_CHECKING:  # a type checker that sees __getattr__ accepts every misspelled name

    def __getattr__(name: str) -> object:
        where = _WHERE.get(name)
        if where is None:
            raise AttributeError(f"module 'pillarbox.testing' has no attribute {name!r}")
        return getattr(import_module(where), name)
