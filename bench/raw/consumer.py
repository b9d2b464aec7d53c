"""Hand-written batch consumers without error handling: fetch, decode, write inbox records, handle, commit, acknowledge.

Each uses its broker's usual client with the settings that make it fast: a prefetch of four batches, no pause in
librdkafka's fetching, and one acknowledgement for a whole batch.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import pika
from confluent_kafka import Consumer
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from services.access import bootstrap_of

INBOX_RECORDS_POSTGRES = (
    "INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at) SELECT %s, id, clock_timestamp()"
    " FROM unnest(%s::varchar[]) AS id ON CONFLICT (consumer, event_id) DO NOTHING RETURNING event_id"
)
INBOX_RECORDS_MYSQL = "INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at) VALUES "
FETCH_TIMEOUT = 60.0

Handler = Callable[[Sequence[tuple[str, Any]], Session], None]
"""Takes (event ID, payload) pairs."""


@dataclass(frozen=True, slots=True)
class Subscription:
    """A request to pass ``events`` events from the topic or queue ``source`` to ``handler``."""

    name: str
    broker: str
    source: str
    engine: Engine
    handler: Handler
    events: int
    batch: int


def consume(subscription: Subscription) -> None:
    """Consume the events, and return when all of them are acknowledged."""
    if subscription.broker.startswith("kafka"):
        _kafka(subscription)
    else:
        _rabbitmq(subscription)


def _apply(subscription: Subscription, bodies: dict[str, bytes]) -> None:
    """Apply the events, given by ID, in one transaction."""
    with Session(subscription.engine) as session, session.begin():
        connection = session.connection()
        if connection.dialect.name == "postgresql":
            inserted = connection.exec_driver_sql(INBOX_RECORDS_POSTGRES, (subscription.name, list(bodies)))
            new_ids = set(inserted.scalars().all())
        else:  # A real consumer would have to catch the duplicate-key error here.
            rows = ", ".join(["(%s, %s, UTC_TIMESTAMP(6))"] * len(bodies))
            values = tuple(value for event_id in bodies for value in (subscription.name, event_id))
            connection.exec_driver_sql(INBOX_RECORDS_MYSQL + rows, values)
            new_ids = set(bodies)

        events = [(event_id, json.loads(body)) for event_id, body in bodies.items() if event_id in new_ids]
        subscription.handler(events, session)


def _kafka(subscription: Subscription) -> None:
    settings: dict[str, Any] = {
        "bootstrap.servers": bootstrap_of(subscription.broker),
        "group.id": subscription.name,
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
        "fetch.queue.backoff.ms": 10,
    }
    with closing(Consumer(settings)) as consumer:
        consumer.subscribe([subscription.source])
        remaining = subscription.events
        while remaining:
            messages: list[Any] = consumer.consume(min(subscription.batch, remaining), FETCH_TIMEOUT)
            if not messages:
                raise RuntimeError(f"{remaining} events did not arrive")

            _apply(subscription, {dict(message.headers())["id"].decode(): message.value() for message in messages})
            consumer.commit(asynchronous=True)
            remaining -= len(messages)


def _rabbitmq(subscription: Subscription) -> None:
    with pika.BlockingConnection(pika.URLParameters(subscription.broker)) as connection:
        channel = connection.channel()
        channel.basic_qos(prefetch_count=max(100, 4 * subscription.batch))
        bodies: dict[str, bytes] = {}
        remaining = subscription.events
        for method, properties, body in channel.consume(subscription.source, inactivity_timeout=FETCH_TIMEOUT):
            if method is None:
                raise RuntimeError(f"{remaining} events did not arrive")

            bodies[properties.message_id] = body
            remaining -= 1
            if len(bodies) == subscription.batch or not remaining:
                _apply(subscription, bodies)
                channel.basic_ack(method.delivery_tag, multiple=True)
                bodies = {}

            if not remaining:
                return
