"""How often an event may come back to its queue. From RabbitMQ 4 on a quorum queue drops it the 21st time, unless told.

Each restart of a consumer gives back all that it had fetched, so that the limit is reached without any fault of theirs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

_COUNTS_BY_ITSELF: Final = 4
DEFAULT_LIMIT: Final = 20
ARGUMENT: Final = "x-delivery-limit"
UNLIMITED: Final = -1


def has_limit_by_itself(version: str) -> bool:
    """Whether quorum queues of this version have a limit that nobody asked for."""
    major = version.split(".", 1)[0]
    return major.isdigit() and int(major) >= _COUNTS_BY_ITSELF


def declared(arguments: Mapping[str, Any], version: str) -> dict[str, Any]:
    """The arguments for a queue of ours on a broker of this version.

    RabbitMQ 3 takes -1, too, and drops an event when it comes back for the first time.

    >>> declared({"x-queue-type": "quorum"}, "4.1.2")
    {'x-delivery-limit': -1, 'x-queue-type': 'quorum'}
    >>> declared({"x-queue-type": "quorum"}, "3.10.8")
    {'x-queue-type': 'quorum'}
    """
    counts = arguments.get("x-queue-type") == "quorum" and has_limit_by_itself(version)
    return {**({ARGUMENT: UNLIMITED} if counts else {}), **arguments}


def delivery_limit(queue: Mapping[str, Any], version: str | None) -> int | None:
    """Return the delivery limit of a quorum queue as the management API describes it, or None if it has no limit.

    If the broker's ``version`` is None, the result is only a limit that the description itself states.

    >>> delivery_limit({"arguments": {}}, "4.1.2"), delivery_limit({"arguments": {}}, "3.10.8")
    (20, None)
    >>> delivery_limit({"arguments": {ARGUMENT: -1}, "effective_policy_definition": {"delivery-limit": 5}}, "4.1.2")
    5
    >>> delivery_limit({"delivery_limit": "unlimited"}, "4.1.2")
    """
    policy = queue.get("effective_policy_definition") or {}
    given = [(queue.get("arguments") or {}).get(ARGUMENT), policy.get("delivery-limit")]
    if "delivery_limit" in queue:  # recent versions report the effective limit
        given = [queue["delivery_limit"]]
    elif given == [None, None] and has_limit_by_itself(version or ""):
        return DEFAULT_LIMIT
    limits = [limit for limit in given if isinstance(limit, int)]
    if version and not has_limit_by_itself(version):
        limits = [max(limit, 0) for limit in limits]  # RabbitMQ 3 accepts -1, and treats it like 0
    return min((limit for limit in limits if limit >= 0), default=None)
