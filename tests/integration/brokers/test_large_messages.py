"""Publishing large messages uses bounded memory, because the clients' queues apply backpressure."""

import gc
import subprocess
import sys
from contextlib import closing

import pika
import pytest

from pillarbox.brokers import Confirmed
from pillarbox.events.destination import Topic
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import messages
from tests.support.servers.rabbitmq_broker import bind_queue

SCRIPT = """
import resource, sys
from pillarbox.events.destination import Exchange, Topic
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import messages

url, name = sys.argv[1:]
destination = Exchange("", name) if url.startswith("amqp") else Topic(name)
publisher = open_publisher(url, timeout=60)
publisher.publish(messages(destination, 100))
before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
payload = bytes(1024 * 1024)  # All messages share this object, so any growth comes from the publisher.
outcomes = publisher.publish([message._replace(payload=payload) for message in messages(destination, 300)])
assert {type(outcome).__name__ for outcome in outcomes} == {"Confirmed"}, outcomes[:3]
print((resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) // 1024)
publisher.close()
"""


@pytest.mark.long
def test_publishing_300_mib_uses_less_than_100_mib(
    request: pytest.FixtureRequest, broker_name: str, broker_url: str
) -> None:
    if broker_name == "kafka":
        limits = {"max_message_bytes": "2000000", "retention_bytes": "20000000", "segment_bytes": "10000000"}
        name = request.getfixturevalue("make_topic")(3, **limits)
    else:
        name = small_queue(broker_url)
    done = subprocess.run([sys.executable, "-c", SCRIPT, broker_url, name], capture_output=True, text=True, timeout=90)
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) < 100


def test_rabbitmq_publisher_does_not_keep_the_last_batch_of_every_exchange(rabbitmq_url: str) -> None:
    payload = bytes(1_000)
    references_before = sys.getrefcount(payload)
    for name in ("orders", "payments", "invoices"):
        bind_queue(rabbitmq_url, name, name)
    with closing(open_publisher(rabbitmq_url, timeout=60)) as publisher:
        for name in ("orders", "payments", "invoices"):
            (outcome,) = publisher.publish([messages(Topic(name), 1)[0]._replace(payload=payload)])
            assert isinstance(outcome, Confirmed)
        publisher.publish(messages(Topic("orders"), 1))
        gc.collect()
        references_after = sys.getrefcount(payload)
    assert references_after == references_before


def small_queue(url: str) -> str:
    """Declare a queue that keeps only the last 20 messages."""
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        connection.channel().queue_declare("events", durable=True, arguments={"x-max-length": 20})
    return "events"
