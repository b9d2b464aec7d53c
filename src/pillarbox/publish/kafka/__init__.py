"""Kafka: confluent-kafka with acks=all and idempotence, every delivery report awaited.

From the outside in: ``publisher`` is the face, ``batch`` one call of it, ``pipeline`` the batches under way, ``epochs``
sends what could not go at once, ``sending`` hands messages to the ``client`` and awaits their reports. ``topics`` asks
the cluster about its health, ``priming`` knows where the broker will refuse a gap, ``verdicts`` what error codes mean.
"""

from pillarbox.publish.kafka.publisher import KafkaPublisher

__all__ = ["KafkaPublisher"]
