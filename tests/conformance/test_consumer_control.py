"""Runs the conformance suite for handler timeouts, pausing and stopping against every broker."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine

from pillarbox_lab.conformance.consumer_control import ControlConformance, TimeoutConformance
from tests.support.brokers.kafka import KafkaBroker
from tests.support.brokers.memory import InMemoryBroker
from tests.support.brokers.nats import NatsBroker
from tests.support.brokers.rabbitmq import RabbitBroker
from tests.support.consumer.shared_database import shared_database

pytestmark = pytest.mark.services


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


class TestControlInMemory(InMemoryBroker, TimeoutConformance): ...


class TestControlKafka(KafkaBroker, ControlConformance): ...


class TestControlRabbitMQ(RabbitBroker, ControlConformance): ...


class TestControlNats(NatsBroker, ControlConformance): ...
