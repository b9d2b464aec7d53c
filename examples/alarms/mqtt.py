"""An MQTT 5 connection that reconnects automatically and returns received messages in batches.

All messages use QoS 0. A PUBACK would only confirm that Mosquitto has a report, but the device needs to know that the
database has it, so the service sends its own reply.
"""

import logging
from queue import Empty, Queue
from urllib.parse import urlsplit

from paho.mqtt.client import Client, MQTTMessage, MQTTv5, MQTTv311
from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from . import settings

log = logging.getLogger(__name__)


class Mqtt:
    """A client for one topic filter. Without ``properties`` it uses MQTT 3.1.1, which paho parses much faster."""

    def __init__(self, subscription: str, *, properties: bool = True) -> None:
        self._arrived: Queue[MQTTMessage] = Queue(20_000)  # When this is full, messages wait at the broker.

        protocol = MQTTv5 if properties else MQTTv311
        client = Client(CallbackAPIVersion.VERSION2, protocol=protocol)
        self._client = client
        client.on_connect = lambda *_: self._subscribe(subscription)
        client.on_connect_fail = lambda *_: log.warning("cannot connect to the MQTT broker; retrying")
        client.on_message = lambda _client, _data, message: self._arrived.put(message)
        client.reconnect_delay_set(1, 2)

        url = urlsplit(settings.mqtt())
        client.connect_async(url.hostname or "", url.port or 1883, keepalive=30)
        client.loop_start()

    def receive(self, limit: int, wait: float = 1.0) -> list[MQTTMessage]:
        """Return up to ``limit`` messages, waiting at most ``wait`` seconds for the first one."""
        try:
            first = self._arrived.get(timeout=wait)
        except Empty:
            return []

        more = min(limit - 1, self._arrived.qsize())
        return [first] + [self._arrived.get() for _ in range(more)]

    def send(self, topic: str, body: bytes, correlation: bytes = b"") -> bool:
        """Publish a message, or return False if disconnected. ``correlation`` links a reply to its report."""
        properties = None
        if correlation:
            properties = Properties(PacketTypes.PUBLISH)  # type: ignore[no-untyped-call]
            properties.CorrelationData = correlation

        if not self._client.is_connected():
            return False

        result = self._client.publish(topic, body, properties=properties)
        return result.rc == MQTTErrorCode.MQTT_ERR_SUCCESS

    def _subscribe(self, subscription: str) -> None:
        self._client.subscribe(subscription)


def correlation_of(message: MQTTMessage) -> bytes:
    """Return the correlation data. It is outside the body, so even an unreadable report can get a reply."""
    return bytes(getattr(message.properties, "CorrelationData", b""))
