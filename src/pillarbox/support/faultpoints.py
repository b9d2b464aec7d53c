"""Fault points: named places in the code where a test or ``pillarbox lab`` can crash or stall the process.

A fault point does nothing unless a hook is attached. Names have the form ``<component>.<step>``.

An "external effect" is a handler's call to another service.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

Hook = Callable[[str], None]

FAULT_POINTS: Final = (
    "outbox.before-commit",  # The events are written, and the caller's transaction is about to commit.
    "outbox.after-commit",  # The caller's transaction has committed.
    "relay.before-publish",  # The batch is recorded as in flight, and is not published yet.
    "relay.after-confirm",  # The broker has confirmed the batch, but the confirmation is not stored yet.
    "relay.after-settle",  # The batch's results are recorded in the database and committed.
    "prune.after-archive",  # The archive function has returned, and nothing is deleted yet.
    "prune.before-commit",  # The events are deleted, their rows in pillarbox_receipt are not, and nothing is committed.
    "prune.after-batch",  # The deletion of a batch is committed.
    "consumer.received",  # The broker has delivered a message, which is not processed yet.
    "consumer.after-handler",  # The handler has returned, and its transaction is not committed.
    "consumer.after-commit",  # The handler's writes and the inbox record are committed. No ack is sent yet.
    "consumer.before-park-commit",  # Events are parked or their claims released, and this is not committed.
    "consumer.after-park",  # That transaction is committed. No ack is sent yet.
    "consumer.after-claim",  # A claim on parked events is committed, and their handlers have not started.
    "consumer.after-ack",  # The message is acknowledged.
    "effect.before-start",  # The handler has requested an external effect, and nothing is recorded or called yet.
    "effect.started",  # The start of the effect is committed, and the external call is not made yet.
    "effect.called",  # The external call has returned, and its result is not stored.
    "effect.done",  # The result is committed.
)
"""The names of the points at which a test can inject a fault."""

_hook: Hook | None = None


def reach(name: str) -> None:
    """Mark a fault point. Without an injected fault, this costs only one global variable lookup.

    Args:
        name: The name of the point. Your own code can use any name.

    Example:
        >>> def pay() -> None:
        ...     reach("shop.before-payment")  # A test can now use fail_at("shop.before-payment", ...).
    """
    if _hook is not None:
        _hook(name)


def attach(hook: Hook | None) -> Hook | None:
    """Set the process's only hook, or remove it with None. Return the previous hook."""
    global _hook
    previous = _hook
    _hook = hook
    return previous
