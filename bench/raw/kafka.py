"""Publish directly with confluent-kafka, as durably as Pillarbox: acks=all, idempotence, every report awaited.

The client's message timeout is disabled to preserve order: later messages would overtake an expired one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from confluent_kafka import KafkaError, Message, Producer

from bench.raw.loop import Position, Row

TIMEOUT = 20.0
NO_POSITION = (None, None)


class RawKafka:
    """A Kafka producer. Delivery callbacks are reused for every batch, because a closure per message is slow."""

    def __init__(self, bootstrap: str, batch: int, linger_ms: float = 5) -> None:
        self._producer = Producer(
            {
                "bootstrap.servers": bootstrap,
                "acks": "all",
                "enable.idempotence": True,
                "enable.gapless.guarantee": True,
                "linger.ms": linger_ms,
                "partitioner": "murmur2_random",
                "message.timeout.ms": 0,
                "log_level": 2,
            }
        )
        self._producer.list_topics(timeout=TIMEOUT)

        self._positions: list[Position] = [NO_POSITION] * batch
        self._reports = [self._report_to(slot) for slot in range(batch)]
        self._unconfirmed = self._count = 0

    def start(self, rows: Sequence[Row]) -> None:
        produce = self._producer.produce
        self._unconfirmed = self._count = len(rows)
        for report, row in zip(self._reports, rows, strict=False):
            (_, _, event_id, kind, version, a_type, a_id, key, occurred_at, _, content_type, payload, topic, *_) = row
            headers = [
                ("id", event_id),
                ("eventType", kind),
                ("schemaVersion", str(version)),
                ("occurredAt", occurred_at),
                ("contentType", content_type),
                ("aggregateType", a_type),
                ("aggregateId", a_id),
            ]
            produce(topic, payload, key, on_delivery=report, headers=headers)

    def finish(self) -> Sequence[Position]:
        self._producer.flush(TIMEOUT)
        if self._unconfirmed:
            raise RuntimeError(f"{self._unconfirmed} of {self._count} messages were not confirmed")
        return self._positions[: self._count]

    def close(self) -> None:
        self._producer.flush(TIMEOUT)

    def _report_to(self, slot: int) -> Callable[[KafkaError | None, Message], None]:
        positions = self._positions

        def report(error: KafkaError | None, message: Message) -> None:
            if error is None and message.offset() is not None:
                positions[slot] = (message.partition(), message.offset())
                self._unconfirmed -= 1

        return report
