from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from services.access import unique
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Inline
from tests.support.docs.broker_tools import PARTITIONS
from tests.support.docs.workload import Workload
from tests.support.servers.nats_server import Streams
from tests.support.servers.rabbitmq_management import with_api


def _create_topic(request: pytest.FixtureRequest, stack: ExitStack, broker: str, url: str) -> str:
    """Return the destination's name, which is unique on the brokers that tests share."""
    match broker:
        case "kafka":
            return str(request.getfixturevalue("make_topic")(PARTITIONS))
        case "nats":
            return stack.enter_context(closing(Streams(url))).make()
        case "redis":
            return unique("orders")
    return "orders"


@pytest.fixture
def workload(request: pytest.FixtureRequest, inline: Inline) -> Iterator[Workload]:
    """Return an application without events. The test calls `start`, after any changes to the deployment."""
    database, _, broker = request.param.rpartition("+")
    database_url = request.getfixturevalue(f"{database or 'postgres'}_url")
    broker_url = "database" if broker == "database" else request.getfixturevalue(f"{broker}_url")
    if broker == "rabbitmq":  # RabbitMQ 3 needs seconds to report the policy of a new quorum queue.
        broker_url = f"{with_api(broker_url)}&declare=classic"
    with ExitStack() as stack:
        topic = _create_topic(request, stack, broker, broker_url)
        workload = Workload(inline, stack, database_url, broker_url, topic)
        if broker == "rabbitmq":
            assert workload.run("init").code == 0
        yield workload
