"""A child process that consumes events. Its final line lists (event ID, arrival time in nanoseconds)."""

from __future__ import annotations

import threading
import time
from typing import Any

from bench.processes.child import ChildConfig, parent_requests, reply

Arrivals = list[tuple[str, int]]


def main(config: ChildConfig) -> None:
    """Run the consumer, and report ready once it is subscribed. Config keys: broker, destination."""
    arrivals: Arrivals = []
    stop = threading.Event()
    ready = threading.Event()
    read = _kafka if config["broker"].startswith("kafka") else _rabbitmq
    thread = threading.Thread(target=read, args=(config, arrivals, ready, stop))
    thread.start()
    ready.wait(30)
    reply("ready")
    for _ in parent_requests():
        reply(len(arrivals))

    stop.set()
    thread.join(10)
    reply(arrivals)


def _kafka(config: ChildConfig, arrivals: Arrivals, ready: threading.Event, stop: threading.Event) -> None:
    from confluent_kafka import Consumer, TopicPartition

    bootstrap = config["broker"].removeprefix("kafka://")
    consumer = Consumer(
        {"bootstrap.servers": bootstrap, "group.id": "bench", "enable.auto.commit": False, "fetch.wait.max.ms": 500}
    )
    topic = config["destination"]
    partitions = [TopicPartition(topic, n) for n in consumer.list_topics(topic, timeout=10).topics[topic].partitions]
    for partition in partitions:
        partition.offset = consumer.get_watermark_offsets(partition, timeout=10)[1]
    consumer.assign(partitions)
    consumer.poll(0.2)
    ready.set()
    while not stop.is_set():
        for message in consumer.consume(500, timeout=0.1) if config.get("many") else [consumer.poll(0.1)]:
            if message is not None and message.error() is None:
                headers: Any = dict(message.headers() or ())
                arrivals.append((headers["id"].decode(), time.time_ns()))

    consumer.close()


def _rabbitmq(config: ChildConfig, arrivals: Arrivals, ready: threading.Event, stop: threading.Event) -> None:
    import pika

    connection = pika.BlockingConnection(pika.URLParameters(config["broker"]))
    channel = connection.channel()

    def arrived(_channel: Any, _method: Any, properties: Any, _body: bytes) -> None:
        arrivals.append((properties.message_id, time.time_ns()))

    channel.queue_purge(config["destination"])
    channel.basic_consume(config["destination"], arrived, auto_ack=True)
    connection.process_data_events(0.2)
    ready.set()
    while not stop.is_set():
        connection.process_data_events(0.1)
    connection.close()
