"""Store readings from Kafka, thousands per transaction: ``python -m examples.alarms.recorder``.

No inbox is needed. The table's primary key is (time, device), so a redelivered reading changes nothing.
"""

import logging
from collections.abc import Container, Sequence

import msgspec
from confluent_kafka import Consumer
from sqlalchemy import Connection, select

from . import settings
from .messages import Reading, checked_time
from .rejections import Rejection, count_rejections
from .tables import devices

log = logging.getLogger(__name__)

BATCH = 5_000
LINGER_SECONDS = 0.5
INSERT = (
    "INSERT INTO readings (device, at, voltage, temperature, charge) VALUES (%s, %s, %s, %s, %s)"
    " ON DUPLICATE KEY UPDATE device = device"
)


def record(connection: Connection, arrivals: Sequence[tuple[bytes, float]]) -> None:
    """Store (body, Kafka timestamp) pairs. The timestamp is used to check the device's clock."""
    known = set(connection.scalars(select(devices.c.id)))
    checked = [_check(body, arrived, known) for body, arrived in arrivals]

    rows = [msgspec.structs.astuple(item) for item in checked if isinstance(item, Reading)]
    if rows:
        connection.exec_driver_sql(INSERT, rows)
    count_rejections(connection, checked)


def _check(body: bytes, arrived: float, known: Container[int]) -> Reading | Rejection:
    try:
        reading = msgspec.json.decode(body, type=Reading)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        return Rejection("unreadable reading", f"{error}: {body[:200]!r}")

    if reading.device not in known:
        return Rejection("reading from an unknown device", f"add {reading.device} to the table devices")
    if checked_time(reading.at, arrived) != reading.at:
        return Rejection("reading with a wrong clock", f"set the clock of device {reading.device}")

    return reading


def main() -> None:
    """Run until killed. Offsets are committed after the rows."""
    engine = settings.engine()
    group = {"group.id": settings.named("recorder"), "group.instance.id": settings.STATIC_MEMBER["instance_id"]}
    offsets = {"auto.offset.reset": "earliest", "enable.auto.commit": False}
    consumer = Consumer({**settings.kafka_config(), **group, **offsets})
    consumer.subscribe([settings.named("readings")])

    while True:
        arrivals = []
        for message in consumer.consume(BATCH, LINGER_SECONDS):
            if message.error():
                log.warning("Kafka: %s", message.error())
            else:
                _, milliseconds = message.timestamp()
                arrivals.append((message.value() or b"", milliseconds / 1000))

        if arrivals:
            with engine.begin() as connection:
                record(connection, arrivals)
            consumer.commit()


if __name__ == "__main__":
    main()
