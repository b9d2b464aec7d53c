"""Compare the publisher with direct use of the broker's client library, without a database.

Both send the same batches with the same guarantees, and wait for all confirmations before the next batch. They
alternate, and each run gets a new exchange and quorum queue.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from statistics import median
from typing import Any, NamedTuple

from bench import machine
from bench.commands.drain import alternate_sides
from bench.job import Side
from bench.raw.loop import Row
from bench.raw.rabbitmq import RawRabbitMQ
from bench.servers import find_server, fresh_broker, wait_for_arrival
from pillarbox.brokers.publishing import Confirmed
from pillarbox.brokers.registry import open_publisher
from pillarbox.events.destination import Topic
from pillarbox.events.message import Message
from pillarbox_lab.conformance.publisher_harness import message

WARM_UP = 2_000

Send = Callable[[str, Sequence[Sequence[Message]]], "Duration"]


class Duration(NamedTuple):
    """Elapsed seconds, and CPU seconds of this process (not of the broker)."""

    wall: float
    cpu: float


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("publish", help="compare the publisher with the raw client")
    parser.add_argument("--broker", choices=("rabbitmq",), default="rabbitmq")
    parser.add_argument("--messages", type=int, default=30_000)
    parser.add_argument("--batch", type=int, default=1_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--payload", type=int, default=300, metavar="BYTES")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Measure both sides. ``ratio`` is product / raw for the rate; ``cpu_ratio`` is raw / product for CPU time."""
    senders: dict[Side, Send] = {"product": publish_with_product, "raw": publish_raw}
    spent: dict[Side, list[Duration]] = {"product": [], "raw": []}
    for side, send in senders.items():
        _round(options, send, min(WARM_UP, options.messages))
        spent[side].clear()
    for _, side in alternate_sides(options.rounds):
        spent[side].append(_round(options, senders[side], options.messages))
    rate = {
        side: options.messages / median(duration.wall for duration in durations) for side, durations in spent.items()
    }
    cpu = {
        side: median(duration.cpu for duration in durations) / options.messages * 1e6
        for side, durations in spent.items()
    }
    return {
        "bench": "publish",
        "broker": options.broker,
        "version": find_server(options.broker).version,
        "messages": options.messages,
        "batch": options.batch,
        "rounds": options.rounds,
        "payload_bytes": options.payload,
        "messages_per_second": {side: round(value) for side, value in rate.items()},
        "rates": {
            side: [round(options.messages / duration.wall) for duration in durations]
            for side, durations in spent.items()
        },
        "cpu_microseconds_per_message": {side: round(value, 1) for side, value in cpu.items()},
        "ratio": round(rate["product"] / rate["raw"], 3),
        "cpu_ratio": round(cpu["raw"] / cpu["product"], 3),
        "machine": machine.facts(),
    }


def _round(options: argparse.Namespace, send: Send, count: int) -> Duration:
    with fresh_broker(options.broker) as broker:
        payload = b"x" * options.payload
        topic = Topic(broker.destination)
        messages = [message(topic, key=str(number % 1_000), payload=payload) for number in range(count)]
        spent = send(broker.url, [messages[start : start + options.batch] for start in range(0, count, options.batch)])
        wait_for_arrival(broker, count)
    return spent


def publish_with_product(url: str, batches: Sequence[Sequence[Message]]) -> Duration:
    """Publish as the relay does. Raise RuntimeError if a message is not confirmed."""
    with closing(open_publisher(url)) as publisher:

        def send(batch: Sequence[Message]) -> None:
            unconfirmed = [outcome for outcome in publisher.publish(batch) if not isinstance(outcome, Confirmed)]
            if unconfirmed:
                raise RuntimeError(f"{len(unconfirmed)} messages were not confirmed; the first: {unconfirmed[0]}")

        return timed(send, batches)


def publish_raw(url: str, batches: Sequence[Sequence[Message]]) -> Duration:
    """Publish persistent, mandatory messages with confirms directly through pika's SelectConnection."""
    with closing(RawRabbitMQ(url)) as client:

        def send(batch: Sequence[Row]) -> None:
            client.start(batch)
            client.finish()

        return timed(send, [[as_row(outgoing) for outgoing in batch] for batch in batches])


def timed(send: Callable[[Any], None], batches: Sequence[Any]) -> Duration:
    """Send the batches sequentially and return the time taken."""
    wall, cpu = time.perf_counter(), time.process_time()
    for batch in batches:
        send(batch)
    return Duration(time.perf_counter() - wall, time.process_time() - cpu)


def as_row(outgoing: Message) -> Row:
    """Convert a message to the row format that the raw loop reads from the database."""
    moment = outgoing.occurred_at.isoformat(timespec="microseconds").replace("+00:00", "Z")
    identity = (
        outgoing.event_id,
        outgoing.event_type,
        outgoing.schema_version,
        outgoing.aggregate_type,
        outgoing.aggregate_id,
        outgoing.key,
    )
    return (
        0,
        0,
        *identity,
        moment,
        outgoing.headers,
        outgoing.content_type,
        outgoing.payload,
        outgoing.destination,
        outgoing.routing_key,
    )


def format_table(summary: dict[str, Any]) -> str:
    head = f"{summary['messages']:,} messages to {summary['broker']}, batches of {summary['batch']:,}"
    rates, cpu = summary["messages_per_second"], summary["cpu_microseconds_per_message"]
    lines = [f"{side:8} {rates[side]:>8,} messages/s   {cpu[side]:>6} us of CPU each" for side in rates]
    return "\n".join([head, *lines, f"ratio {summary['ratio']:.2f}"])
