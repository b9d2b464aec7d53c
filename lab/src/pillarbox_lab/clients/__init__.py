"""Each broker's own client as an application would use it: to send. Errors are the client's own."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from typing import Any, Protocol

from pillarbox.events.destination import Destination


class ClientSender(Protocol):
    """Sends. Every call has a deadline. Kafka's can also begin, commit and abort a transaction."""

    def send(self, event_id: str, key: str, body: bytes, headers: Mapping[str, str]) -> None:
        """Send and wait for the broker's acknowledgement."""
        ...

    def close(self) -> None: ...


def broker_name(url: str | None) -> str:
    """kafka, rabbitmq, rocketmq or embedded, which None is: modules of this package, imported only where used."""
    scheme = "embedded" if url is None else url.partition(":")[0].lower()
    return {"amqp": "rabbitmq", "amqps": "rabbitmq"}.get(scheme, scheme)


def client_module(url: str | None) -> str:
    """The module for the broker at ``url``."""
    return f"{__package__}.{broker_name(url)}"


def open_sender(url: str, destination: Destination, transactional_id: str | None = None) -> ClientSender:
    """Connected and ready to send."""
    sender: ClientSender = import_module(client_module(url)).open_sender(url, destination, transactional_id)
    return sender


def sender_settings(url: str, *, transactional: bool) -> Mapping[str, Any]:
    """What the client is asked for: acknowledgements, idempotence, retries, transactions."""
    found: Mapping[str, Any] = import_module(client_module(url)).settings(transactional=transactional)
    return found
