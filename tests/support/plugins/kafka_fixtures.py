"""A Kafka broker that tests may disconnect or freeze. It is started once per test session."""

import os
from collections.abc import Iterator

import pytest

from services.process import ServiceError
from tests.support.servers.kafka_broker import KafkaBroker, kafka_broker


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the broker's tests first and together, so that only one of the parallel workers has to start a broker."""
    items.sort(key=lambda item: not uses_own_kafka(item))


def uses_own_kafka(item: pytest.Item) -> bool:
    return "running_kafka" in getattr(item, "fixturenames", ()) or item.get_closest_marker("own_kafka") is not None


@pytest.fixture(scope="session")
def running_kafka() -> Iterator[KafkaBroker]:
    try:
        with kafka_broker() as broker:
            yield broker
    except (FileNotFoundError, ServiceError) as error:  # Java is missing, or Kafka cannot be downloaded
        if os.environ.get("PILLARBOX_REQUIRE_SERVICES") == "1":
            raise
        pytest.skip(f"no Kafka broker can be started here: {error}")


@pytest.fixture
def proxied_kafka(running_kafka: KafkaBroker) -> Iterator[KafkaBroker]:
    """Yield the broker, and clear any fault that the test injected into its proxy."""
    yield running_kafka
    running_kafka.proxy.heal()
