"""Reading Kafka topics in a consumer group; offsets are committed by hand, after the database.

``source`` is what the consumer uses, ``offsets`` knows which partitions are held and how far each is finished,
``own_topics`` makes and fills the topics for dead letters and retries, ``dead_letters`` reads and replays the former.
"""

from pillarbox.consume.kafka.source import KafkaSource

__all__ = ["KafkaSource"]
