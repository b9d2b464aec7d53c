"""Every use of FastStream's private names. No public hook sees a handler's subscribers before their first message."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from pillarbox.support.process.dependencies import private_api

_GUARANTEE: Final = "acknowledge a message only after its commit"

with private_api("FastStream", _GUARANTEE):
    from faststream._internal.configs import BrokerConfig
    from faststream._internal.endpoint.call_wrapper import HandlerCallWrapper


class CallWrapper(HandlerCallWrapper[..., Any]):
    """FastStream's wrapper of a handler. A broker calls ``set_wrapped`` to start, and ``call_wrapped`` per message."""

    def __init__(self, function: Callable[..., Any]) -> None:
        with private_api("FastStream", _GUARANTEE):
            super().__init__(function, BrokerConfig())
            # If FastStream renamed a method, it would silently ignore the override.
            _ = super().set_wrapped, super().call_wrapped, self.is_test

    @private_api("FastStream", _GUARANTEE)
    def list_subscribers(self) -> list[Any]:
        return self._subscribers

    @private_api("FastStream", "tell apart messages that have the same ID in different queues")
    def read_queue_name(self) -> str:
        """Return the queue or Redis channel of the current message. A RabbitMQ message does not contain it."""
        contexts = (subscriber._outer_config.context.get_local("log_context") for subscriber in self._subscribers)
        names: dict[str, str] = next(filter(None, contexts))
        return names["queue"] if "queue" in names else names["channel"]

    def set_wrapped(self, **options: Any) -> Any:
        with private_api("FastStream", _GUARANTEE):
            for subscriber in self.list_subscribers():
                self._recorder._outer_config = subscriber._outer_config  # test brokers need this config's codec
        return super().set_wrapped(**options)
