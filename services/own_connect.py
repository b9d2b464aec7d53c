"""Kafka Connect for the tests that need it."""

from collections.abc import Iterator
from contextlib import contextmanager

from confluent_kafka.admin import AdminClient

from services.access import bootstrap_of, read_settings
from services.connect import VARIABLE, Connect
from services.layout import Layout


@contextmanager
def kafka_connect(kafka_url: str) -> Iterator[str]:
    """Yield the URL of a running worker. If there is none, start one and stop it afterwards."""
    worker = Connect(Layout.of_checkout(), kafka_url)

    # The env file can still name this checkout's stopped worker, if another server was started while it ran.
    url = read_settings().get(VARIABLE, worker.url)
    if url != worker.url or worker.running():
        yield url
        return

    try:
        worker.start()
        yield worker.url
    finally:
        worker.end()


def delete_topics_of(connector: str, kafka_url: str) -> None:
    """Delete a connector's heartbeat and schema history topics."""
    admin = AdminClient({"bootstrap.servers": bootstrap_of(kafka_url), "log_level": 0})
    topics = [topic for topic in admin.list_topics(timeout=20).topics if connector in topic]
    for deleted in admin.delete_topics(topics, operation_timeout=20).values() if topics else ():
        deleted.result(30)
