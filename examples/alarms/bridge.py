"""Forward readings from MQTT to Kafka without parsing them: ``python -m examples.alarms.bridge``.

The bridge does not write to a database, so there is no dual write and no need for an outbox. Readings are lost if they
are buffered when the bridge crashes, or if they arrive while it is down.
"""

import logging
import time

from confluent_kafka import Producer

from . import settings
from .mqtt import Mqtt

log = logging.getLogger(__name__)

BATCH = 5_000
MAX_UNSENT = 50_000
LINGER_SECONDS = 0.05


def main() -> None:
    """Run until killed."""
    topic = settings.named("readings")
    mqtt = Mqtt(topic, properties=False)
    tuning = {"linger.ms": 50, "compression.type": "lz4", "delivery.report.only.error": True}
    producer = Producer({**settings.kafka_config(), **tuning, "on_delivery": _log_delivery_error})

    while True:
        for message in mqtt.receive(BATCH):
            producer.produce(topic, bytes(message.payload))

        producer.poll(0)
        while len(producer) > MAX_UNSENT:
            log.warning("Kafka is falling behind: %d readings are unsent", producer.flush(1))

        time.sleep(LINGER_SECONDS)


def _log_delivery_error(error: object, _message: object) -> None:
    log.warning("a reading was lost: %s", error)


if __name__ == "__main__":
    main()
