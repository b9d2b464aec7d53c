"""Finds the delivery limit of a quorum queue."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

# Since RabbitMQ 4, quorum queues have a default limit: a message is dropped the 21st time that it is returned. Every
# consumer restart returns all prefetched messages, so even messages that never failed can reach that limit.

_FIRST_VERSION_WITH_DEFAULT_LIMIT: Final = 4
DEFAULT_LIMIT: Final = 20
DELIVERY_LIMIT_ARGUMENT: Final = "x-delivery-limit"
HIGHEST_LIMIT: Final = 2**31 - 1
"""The limit of Pillarbox's own queues. A queue keeps its arguments when RabbitMQ is upgraded, so they must suit every
version: RabbitMQ 3 treats -1 ("unlimited") like 0, and RabbitMQ 4 applies its default if there is no argument."""
_HARMLESS_LIMIT: Final = 100_000  # Restarts do not reach this limit, so it counts as no limit.


def has_default_limit(version: str) -> bool:
    """Return whether quorum queues have a delivery limit by default in this RabbitMQ version."""
    major = version.split(".", 1)[0]
    return major.isdigit() and int(major) >= _FIRST_VERSION_WITH_DEFAULT_LIMIT


def delivery_limit(queue: Mapping[str, Any], version: str | None) -> int | None:
    """Return a quorum queue's delivery limit, or None if it has no limit or a harmless one.

    ``queue`` comes from the management API. If ``version`` is None, the broker's default limit is not considered.

    >>> delivery_limit({"arguments": {}}, "4.1.2"), delivery_limit({"arguments": {}}, "3.10.8")
    (20, None)
    >>> policy = {"delivery-limit": 5}
    >>> delivery_limit({"arguments": {"x-delivery-limit": -1}, "effective_policy_definition": policy}, "4.1.2")
    5
    >>> [delivery_limit({"delivery_limit": limit}, "4.1.2") for limit in (99_999, 100_000, "unlimited")]
    [99999, None, None]
    """
    policy = queue.get("effective_policy_definition") or {}
    arguments = queue.get("arguments") or {}
    configured = [arguments.get(DELIVERY_LIMIT_ARGUMENT), policy.get("delivery-limit")]
    if "delivery_limit" in queue:  # recent versions report the effective limit
        configured = [queue["delivery_limit"]]
    elif configured == [None, None] and has_default_limit(version or ""):
        return DEFAULT_LIMIT

    limits = [limit for limit in configured if isinstance(limit, int)]
    if version and not has_default_limit(version):
        limits = [max(limit, 0) for limit in limits]  # RabbitMQ 3 accepts -1, and treats it like 0

    return min((limit for limit in limits if 0 <= limit < _HARMLESS_LIMIT), default=None)
