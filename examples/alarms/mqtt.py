"""An MQTT 5 connection that comes back by itself, and hands out what arrived in batches.

All at QoS 0. A PUBACK would only say that Mosquitto has a report; the device waits to hear that the database has it.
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
    """Subscribed to one topic filter. Without ``properties`` it speaks MQTT 3.1.1, which paho reads much faster."""

    def __init__(self, subscription: str, *, properties: bool = True) -> None:
        self._arrived: Queue[MQTTMessage] = Queue(20_000)  # when it is full, the rest waits at the broker
        self._client = client = Client(CallbackAPIVersion.VERSION2, protocol=MQTTv5 if properties else MQTTv311)
        client.on_connect = lambda *_: self._subscribe(subscription)
        client.on_connect_fail = lambda *_: log.warning("the MQTT broker does not answer; trying again")
        client.on_message = lambda _client, _data, message: self._arrived.put(message)
        client.reconnect_delay_set(1, 2)
        url = urlsplit(settings.mqtt())
        client.connect_async(url.hostname or "", url.port or 1883, keepalive=30)
        client.loop_start()

    def receive(self, most: int, wait: float = 1.0) -> list[MQTTMessage]:
        """What has arrived; waits ``wait`` seconds for the first, and not at all for more."""
        try:
            first = self._arrived.get(timeout=wait)
        except Empty:
            return []
        return [first, *(self._arrived.get() for _ in range(min(most - 1, self._arrived.qsize())))]

    def send(self, topic: str, body: bytes, correlation: bytes = b"") -> bool:
        """False while there is no connection. ``correlation`` ties an answer to its report."""
        properties = None
        if correlation:
            properties = Properties(PacketTypes.PUBLISH)  # type: ignore[no-untyped-call]
            properties.CorrelationData = correlation
        if not self._client.is_connected():
            return False
        return self._client.publish(topic, body, properties=properties).rc == MQTTErrorCode.MQTT_ERR_SUCCESS

    def _subscribe(self, subscription: str) -> None:
        self._client.subscribe(subscription)


def correlation_of(message: MQTTMessage) -> bytes:
    """It travels beside the body, so a report that cannot be read can still be answered."""
    return bytes(getattr(message.properties, "CorrelationData", b""))
