"""Kafka Connect for those who need it: the one that is up, or one that is started for them."""

from collections.abc import Iterator
from contextlib import contextmanager

from confluent_kafka.admin import AdminClient

from services.connect import VARIABLE, Connect
from services.place import Place
from tests.servers import bootstrap_of, read_settings


@contextmanager
def kafka_connect(kafka_url: str) -> Iterator[str]:
    """Its URL. What was started here is stopped at the end."""
    worker = Connect(Place.of_checkout(), kafka_url)
    if VARIABLE in read_settings() or worker.running():
        yield read_settings().get(VARIABLE, worker.url)
        return
    try:
        worker.start()
        yield worker.url
    finally:
        worker.end()


def delete_topics_of(connector: str, kafka_url: str) -> None:
    """Those for its heartbeats and its schema history."""
    admin = AdminClient({"bootstrap.servers": bootstrap_of(kafka_url), "log_level": 0})
    own = [topic for topic in admin.list_topics(timeout=20).topics if connector in topic]
    for deleted in admin.delete_topics(own, operation_timeout=20).values() if own else ():
        deleted.result(30)
