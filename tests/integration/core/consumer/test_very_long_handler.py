"""A handler without a transaction outlasts the timeouts of the database and of the brokers, with default settings."""

import time
from contextlib import ExitStack, closing

import pytest

from pillarbox import Consumer, Received, install
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox_lab.conformance.consumer_harness import WAIT, BrokerUnderTest, ConsumerHarness, Thing
from services.access import unique
from services.waiting import wait_until
from tests.support.brokers.any_broker import open_broker
from tests.support.brokers.database import DatabaseUnderTest
from tests.support.brokers.rabbitmq import Rabbit

SECONDS = 900


class Deployment:
    """Two members of one consumer, and two events with the same key. The first event takes `SECONDS`."""

    def __init__(self, harness: ConsumerHarness) -> None:
        self.harness = harness
        self.log: list[str] = []
        name = unique("export")
        self.members: list[Consumer] = [harness.consumer(name) for _ in range(2)]
        for member in self.members:
            member.on("thing.happened")(self.handle)

    def handle(self, event: Received[Thing]) -> None:
        self.log.append(f"start {event.payload.n}")
        time.sleep(SECONDS if event.payload.n == 1 else 0)
        self.log.append(f"end {event.payload.n}")

    def send(self) -> None:
        self.harness.send(self.harness.message(1))
        wait_until(lambda: self.log)
        self.harness.send(self.harness.message(2))

    def is_finished(self) -> bool:
        return self.harness.inbox_count(self.members[0]) == 2 and not self.harness.parked(self.members[0])


@pytest.mark.long
@pytest.mark.timeout(SECONDS + 300)
def test_very_long_handler_completes_once_on_each_broker(
    postgres_url: str, rabbitmq_url: str, request: pytest.FixtureRequest
) -> None:
    engine, rabbit = consumer_engine(postgres_url), Rabbit(rabbitmq_url)
    install(engine)
    with ExitStack() as stack:
        stack.callback(engine.dispose)
        brokers: dict[str, BrokerUnderTest] = {
            "database": stack.enter_context(closing(DatabaseUnderTest(postgres_url))),
            "kafka": stack.enter_context(open_broker(request, "kafka")),
            "rabbitmq": rabbit,
        }
        deployments = {name: Deployment(ConsumerHarness(broker, engine)) for name, broker in brokers.items()}
        with closing(rabbit.connection):  # The test's own connection sends no heartbeats.
            for deployment in deployments.values():
                for member in deployment.members:
                    stack.enter_context(member.start())
                deployment.send()
        wait_until(lambda: all(each.is_finished() for each in deployments.values()), SECONDS + 2 * WAIT, interval=1)
    for name, deployment in deployments.items():
        assert deployment.log == ["start 1", "end 1", "start 2", "end 2"], name
        assert sum(member.stats.retried + member.stats.dead for member in deployment.members) == 0, name
