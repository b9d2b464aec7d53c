"""Keeps tasks away from a Redis that could lose them."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Any, Final

from pillarbox.brokers.durability import require_no_risks
from pillarbox.brokers.publishing import Outcome, on_server
from pillarbox.brokers.tasks.publisher import Send, TaskApplication
from pillarbox.events.message import Message

_REDIS_CHECK_SECONDS: Final = 10.0
"""How long a connection relies on its check of Redis's settings, which CONFIG SET can change."""


def guard_redis(application: TaskApplication, client: Any, send: Send, how_to_accept: str) -> Send:
    """Identify the server, check that it is durable, and return a ``send`` that repeats the check.

    Both raise NotDurableError.
    """
    # That module needs redis-py, which applications with other brokers do not have.
    from pillarbox.brokers.redis.durability import find_task_broker_problems, read_run_id, read_task_broker_settings

    def check() -> float:
        run_id = read_run_id(client)  # The client reconnects by itself, also to a restarted server.
        application.identity = on_server(application.identity, run_id)
        if application.accepts_loss:
            return time.monotonic() if run_id else math.inf  # Do not repeat a command that the server denies.

        risks = find_task_broker_problems(read_task_broker_settings(client))
        require_no_risks(str(application.identity), risks, f"To accept that sent tasks can be lost, {how_to_accept}.")
        return time.monotonic()

    checked_at = check()

    def check_and_send(messages: Sequence[Message]) -> list[Outcome]:
        nonlocal checked_at
        if time.monotonic() - checked_at > _REDIS_CHECK_SECONDS:
            checked_at = check()
        return send(messages)

    return check_and_send
