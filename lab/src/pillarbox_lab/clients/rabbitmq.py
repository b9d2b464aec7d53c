"""A pika sender with the safest settings: persistent, mandatory messages, and a wait for each publisher confirm."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import pika
from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import AMQPError

from pillarbox.brokers.rabbitmq.url import RabbitUrl, parse_rabbitmq_url
from pillarbox.events.destination import Destination
from pillarbox.support.faultpoints import reach


class RabbitSender:
    """Sends over one connection, and reconnects for the next message after an error."""

    def __init__(self, url: RabbitUrl, destination: Destination) -> None:
        self._url = url
        self._destination = destination
        self._channel: BlockingChannel | None = self._open()

    def send(self, event_id: str, key: str, body: bytes, headers: Mapping[str, str]) -> None:
        """Publish and wait for the confirm. Raise if the message is unroutable or rejected, or the connection fails."""
        channel = self._channel or self._open()
        self._channel = None  # Reuse the channel only if publishing succeeds.
        properties = pika.BasicProperties(
            content_type=headers["contentType"],
            delivery_mode=2,  # persistent
            message_id=event_id,
            type=headers["eventType"],
            headers={**headers, "key": key},
        )
        exchange = self._destination.name
        routing_key = self._destination.routing_key or headers["eventType"]
        channel.basic_publish(exchange, routing_key, body, properties, mandatory=True)
        self._channel = channel
        reach("sender.acknowledged")  # The lab can inject a fault at this step.

    def close(self) -> None:
        if self._channel is not None:
            with suppress(AMQPError):  # The connection may already be closed.
                self._channel.connection.close()

    def _open(self) -> BlockingChannel:
        channel = pika.BlockingConnection(list(self._url.nodes)).channel()
        channel.confirm_delivery()
        return channel


def open_sender(url: str, destination: Destination, transactional_id: str | None) -> RabbitSender:
    return RabbitSender(parse_rabbitmq_url(url, connect_timeout=5.0), destination)


def settings(*, transactional: bool) -> Mapping[str, Any]:
    """Return the channel's settings, for the report."""
    return {
        "client": f"pika {pika.__version__}",
        "acks": "publisher confirms, each awaited",
        "mandatory": True,
        "persistent": True,
        "idempotence": False,
        "retries": 0,
        "transactions": False,
    }
