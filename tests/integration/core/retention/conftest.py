"""The shared outbox fixtures: one database per server and module, emptied before each test."""

from tests.support.outbox.fixtures import outbox, shared_outbox

__all__ = ["outbox", "shared_outbox"]
