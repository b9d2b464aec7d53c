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

_REDIS_SERVER_ERROR_CODES: Final = frozenset({"READONLY", "OOM", "NOREPLICAS", "MISCONF"})
"""With these codes, Redis is a replica, is out of memory, has too few replicas or cannot write to its disk."""

_UNUSED_KEY: Final = "pillarbox-write-check"

FULL_QUEUE: Final = "RabbitMQ refused the message (nack). The queue may be full."


def cause_of_reply(error: BaseException) -> Cause | None:
    """Classify an error by the server's reply. Kombu may have wrapped the client's error in its own."""
    for candidate in (error, error.__cause__):
        if _is_instance(candidate, "redis", "AuthenticationError"):
            return "access-denied"
        if _is_instance(candidate, "pika.exceptions", "ProbableAuthenticationError", "ProbableAccessDeniedError"):
            return "access-denied"

    reply_code = getattr(error, "reply_code", None) or getattr(error.__cause__, "reply_code", None)
    return _CAUSES_BY_REPLY_CODE.get(reply_code)


def is_read_only(error: BaseException) -> bool:
    return _is_instance(error, "redis", "ReadOnlyError")


def refuses_all_writes(error: BaseException) -> bool:
    """Return True if Redis would refuse every task. That is an outage, and not a problem of one queue."""
    if _is_instance(error, "redis.exceptions", "ReadOnlyError", "OutOfMemoryError"):
        return True
    if not _is_instance(error, "redis", "ResponseError"):
        return False

    # redis-py has no class for some codes. Before Redis 7, a script's error also quotes the code as in "-OOM".
    words = {word.lstrip("-") for word in str(error).split()}
    return not words.isdisjoint(_REDIS_SERVER_ERROR_CODES)


def check_writable(client: Any) -> None:
    """Raise an error if this Redis client cannot connect, or leads to a replica. This changes no data."""
    from redis import ResponseError

    try:
        client.delete(_UNUSED_KEY)
    except ResponseError as error:
        # Other errors, such as a missing permission for this key, say nothing about the keys of the queues.
        if refuses_all_writes(error):
            raise


def _is_instance(error: BaseException | None, module_name: str, *class_names: str) -> bool:
    module = sys.modules.get(module_name)  # A library that has not been imported cannot have raised the error.
    classes = [getattr(module, name) for name in class_names if hasattr(module, name)]
    return isinstance(error, tuple(classes))
