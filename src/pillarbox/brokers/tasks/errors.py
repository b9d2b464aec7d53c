"""Recognizes the errors of RabbitMQ and Redis, which both Celery and Dramatiq use."""

from __future__ import annotations

import sys
from typing import Any, Final

from pillarbox.brokers.publishing import Cause

_CAUSES_BY_REPLY_CODE: Final[dict[object, Cause]] = {
    312: "unroutable",
    403: "access-denied",
    404: "destination-missing",
}

_UNUSED_KEY: Final = "pillarbox-write-check"


def cause_of_reply(error: BaseException) -> Cause | None:
    """Classify an error by its AMQP reply code. Kombu may have wrapped the client's error in its own."""
    reply_code = getattr(error, "reply_code", None) or getattr(error.__cause__, "reply_code", None)
    return _CAUSES_BY_REPLY_CODE.get(reply_code)


def is_read_only(error: BaseException) -> bool:
    """Return True if a Redis replica has refused a write. That is an outage, and not a problem of one queue."""
    redis = sys.modules.get("redis")  # A library that has not been imported cannot have raised the error.
    return redis is not None and isinstance(error, redis.ReadOnlyError)


def check_writable(client: Any) -> None:
    """Raise an error if this Redis client cannot connect, or leads to a replica. This changes no data."""
    from redis import ResponseError

    try:
        client.delete(_UNUSED_KEY)
    except ResponseError as error:
        # Other errors, such as a missing permission for this key, say nothing about the keys of the queues.
        if is_read_only(error):
            raise
