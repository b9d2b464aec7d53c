"""Create what the services need before they start: tables, three outboxes, the inbox, devices and topics."""

from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic
from sqlalchemy import Engine, insert

from pillarbox import install

from .tables import devices, metadata

OUTBOXES = ("", "rules_", "sms_")
PARTITIONS = {"alarms": 3, "escalations": 1, "sms": 1, "readings": 3}
MAX_TEMPERATURE = 60.0


def prepare_database(engine: Engine, device_count: int) -> None:
    """Set up an empty database and register ``device_count`` devices, numbered from 0."""
    metadata.create_all(engine)
    for prefix in OUTBOXES:
        install(engine, table_prefix=prefix)

    rows = [{"id": number, "max_temperature": MAX_TEMPERATURE} for number in range(device_count)]
    with engine.begin() as connection:
        connection.execute(insert(devices), rows)


def prepare_topics(admin: AdminClient, name: str) -> None:
    """Create the topics with up to three replicas. On a cluster, two of them must confirm each event."""
    replicas = min(3, len(admin.list_topics(timeout=30).brokers))
    config = {"min.insync.replicas": str(min(2, replicas))}
    topics = [NewTopic(f"{name}.{topic}", count, replicas, config=config) for topic, count in PARTITIONS.items()]
    for future in admin.create_topics(topics, operation_timeout=30).values():
        future.result(60)
