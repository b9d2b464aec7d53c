"""The middleware that ``@once`` needs on a Dramatiq broker. Import this module only if Dramatiq is in use."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, Final

import dramatiq
from dramatiq.middleware import CurrentMessage

worker_broker: Final[ContextVar[dramatiq.Broker]] = ContextVar("pillarbox_dramatiq_broker")
"""The broker whose messages this worker thread processes. It may not be the global one."""


class PillarboxMiddleware(CurrentMessage):
    """Gives ``@once`` access to the current message and its broker."""

    def before_process_message(self, broker: dramatiq.Broker, message: Any) -> None:
        worker_broker.set(broker)
        super().before_process_message(broker, message)  # type: ignore[no-untyped-call]


def is_prepared(broker: dramatiq.Broker) -> bool:
    return any(isinstance(middleware, PillarboxMiddleware) for middleware in broker.middleware)


def prepare_broker(broker: dramatiq.Broker) -> None:
    """Add the middleware, and the defaults of the attributes that the relay reads. A second call changes nothing."""
    if not is_prepared(broker):
        broker.add_middleware(PillarboxMiddleware())
        vars(broker).update(pillarbox_name="default", pillarbox_durable=True)
