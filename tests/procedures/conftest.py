from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.acceptance.conftest import inline as inline
from tests.acceptance.processes import Inline
from tests.procedures.brokers import PARTITIONS, bind_queue
from tests.procedures.workload import Workload


def runs_on(*setups: str, in_ci: str | None = None) -> pytest.MarkDecorator:
    """Run a test with each broker. "mysql+kafka" replaces PostgreSQL. All setups but ``in_ci`` are long tests."""
    parameters = []
    for setup in setups:
        marks = [pytest.mark.services, pytest.mark.timeout(300)]
        marks += [pytest.mark.kafka] if "kafka" in setup else []
        marks += [] if setup == in_ci else [pytest.mark.long]
        parameters.append(pytest.param(setup, marks=marks))
    return pytest.mark.parametrize("workload", parameters, indirect=True)


@pytest.fixture
def workload(request: pytest.FixtureRequest, inline: Inline) -> Iterator[Workload]:
    """Return an application without events. The test calls `start`, after any changes to the deployment."""
    database, _, broker = request.param.rpartition("+")
    database_url = request.getfixturevalue(f"{database or 'postgres'}_url")
    broker_url = "database" if broker == "database" else request.getfixturevalue(f"{broker}_url")
    topic = request.getfixturevalue("make_topic")(PARTITIONS) if broker == "kafka" else "orders"
    with ExitStack() as stack:
        workload = Workload(inline, stack, database_url, broker_url, topic)
        for service in workload.services if broker == "rabbitmq" else ():
            bind_queue(broker_url, topic, service.role)
            service.sources = [service.role]
        yield workload
