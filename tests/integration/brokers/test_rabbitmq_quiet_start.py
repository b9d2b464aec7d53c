"""A healthy start with RabbitMQ logs no warning, and the application's own use of pika is logged as before."""

import logging

import pika
import pytest
from pika.exceptions import ChannelClosedByBroker

from pillarbox import Consumer, Event, Outbox, install, relay_for, sqlite_engine
from tests.support.servers.rabbitmq_management import with_api


def test_neither_the_first_nor_a_later_start_logs_a_warning(
    rabbitmq4_url: str, sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "pika")
    broker, engine = with_api(rabbitmq4_url), sqlite_engine(sqlite_url)
    install(engine)

    for _ in range(2):
        consumer = Consumer("stock", database=engine, broker=broker, sources=["orders"])
        consumer.on("order.placed")(lambda event: None)
        with consumer.start(60) as running:
            with engine.begin() as connection:
                Outbox().add(connection, Event({}, type="order.placed"), to="orders")
            relay_for(engine, broker).run(until_empty=True)
            running.wait_until(lambda stats=consumer.stats: stats.applied == 1, 60)
    engine.dispose()

    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []

    with pika.BlockingConnection(pika.URLParameters(rabbitmq4_url)) as own, pytest.raises(ChannelClosedByBroker):
        own.channel().queue_declare("missing", passive=True)
    assert "NOT_FOUND" in caplog.text
