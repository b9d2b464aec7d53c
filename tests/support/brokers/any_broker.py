"""Opens each broker's implementation of `BrokerUnderTest` by name."""

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import pytest

from tests.support.brokers.database import DatabaseUnderTest
from tests.support.brokers.kafka import Kafka
from tests.support.brokers.nats import Nats
from tests.support.brokers.rabbitmq import Rabbit
from tests.support.brokers.redis import Redis
from tests.support.brokers.sqs import Sqs


@contextmanager
def open_broker(request: pytest.FixtureRequest, name: str) -> Iterator[Any]:
    fixture = request.getfixturevalue
    with ExitStack() as stack:
        match name:
            case "kafka":
                yield Kafka(fixture("kafka_url"), fixture("kafka_admin"), fixture("make_topic"))
            case "rabbitmq" | "rabbitmq4":
                rabbit = Rabbit(fixture(f"{name}_url"))
                stack.callback(rabbit.connection.close)
                yield rabbit
            case "nats":
                nats = Nats(fixture("nats_url"))
                stack.callback(nats.streams.close)
                yield nats
            case "redis":
                yield stack.enter_context(closing(Redis(fixture("redis_url"))))
            case "sqs":
                yield stack.enter_context(closing(Sqs(fixture("sqs_url"))))
            case _:
                yield stack.enter_context(closing(DatabaseUnderTest(f"sqlite:///{fixture('tmp_path') / 'broker.db'}")))
