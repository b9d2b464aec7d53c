"""Readings from MQTT into Kafka, unread: ``python -m examples.alarms.bridge``.

No database is written here, so there is no second write to keep in step, and no use for an outbox. What the bridge
holds when it dies, or misses while it is dead, is lost.
"""

import logging
import time

from confluent_kafka import Producer

from . import settings
from .mqtt import Mqtt

log = logging.getLogger(__name__)

BATCH, MAX_UNSENT, LINGER_SECONDS = 5_000, 50_000, 0.05


def main() -> None:
    """Run until killed."""
    topic = settings.named("readings")
    mqtt = Mqtt(topic, properties=False)
    tuning = {"linger.ms": 50, "compression.type": "lz4", "delivery.report.only.error": True}
    producer = Producer({**settings.kafka_config(), **tuning, "on_delivery": _lost})
    while True:
        for message in mqtt.receive(BATCH):
            producer.produce(topic, bytes(message.payload))
        producer.poll(0)
        while len(producer) > MAX_UNSENT:
            log.warning("Kafka is behind: %d readings wait", producer.flush(1))
        time.sleep(LINGER_SECONDS)


def _lost(error: object, _message: object) -> None:
    log.warning("a reading is lost: %s", error)


if __name__ == "__main__":
    main()
