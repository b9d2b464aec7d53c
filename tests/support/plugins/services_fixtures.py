"""Fixtures for real servers. Each test gets its own temporary database, virtual host or topic.

If a server is missing, the test is skipped with the reason. With PILLARBOX_REQUIRE_SERVICES=1, it fails instead.
"""

import ctypes
import importlib
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import NoReturn, Protocol

import pytest
from confluent_kafka.admin import AdminClient

from services import control
from services.access import (
    AWS_CREDENTIALS,
    BROKERS,
    DATABASES,
    PREFIX,
    RABBITMQS,
    SERVERS,
    Found,
    bootstrap_of,
    create_topic,
    fresh_database,
    fresh_virtual_host,
    look_for,
    read_settings,
    wait_for_removals,
)
from services.registry import ON_DEMAND

PROBES = pytest.StashKey[dict[str, Found]]()
CURRENT_TEST = pytest.StashKey[pytest.Item]()
SERVER_FIXTURES = {f"{name}_url" for name in (*SERVERS, "each_rabbitmq")}


class MakeTopic(Protocol):
    """Creates a Kafka topic with 3 replicas. Keyword arguments are topic settings, with `_` in place of `.`."""

    def __call__(self, partitions: int = 6, **config: str) -> str: ...


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    config.stash[PROBES] = {}


def pytest_report_header(config: pytest.Config) -> list[str]:
    probes = [_probe_once(config, name) for name in SERVERS]
    available = ", ".join(f"{probe.name} {probe.version}" for probe in probes if not probe.problem)
    absent = ", ".join(probe.name for probe in probes if probe.problem)
    return [f"servers: {available or 'none'}"] + ([f"no server: {absent}"] if absent else [])


@pytest.hookimpl(tryfirst=True)
def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark a test that needs a server with ``services``, and one that needs the shared Kafka cluster with ``kafka``."""
    names = set(getattr(item, "fixturenames", ()))
    parameters = getattr(getattr(item, "callspec", None), "params", {})
    chosen = {parameters.get("database_name", "sqlite"), parameters.get("broker_name", "none")} - {"sqlite", "none"}
    if "request" in names:  # fixtures can look a server up by a parameter such as "mysql" or "postgres-asyncpg"
        chosen |= {re.split("[-+]", value)[0] for value in parameters.values() if isinstance(value, str)} & {*SERVERS}
    if chosen or names & (SERVER_FIXTURES | {"make_topic", "mysqldb"}):
        item.add_marker(pytest.mark.services)
    if names & {"kafka_url", "kafka_admin", "make_topic"} or parameters.get("broker_name") == "kafka":
        item.add_marker(pytest.mark.kafka)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    item.config.stash[CURRENT_TEST] = item  # a fixture with a wider scope cannot see which test asks for it


def pytest_sessionfinish() -> None:
    wait_for_removals()


@pytest.fixture
def postgres_url(request: pytest.FixtureRequest) -> Iterator[str]:
    with fresh_database(require_server(request, "postgres").url) as url:
        yield url


@pytest.fixture
def mysql_url(request: pytest.FixtureRequest) -> Iterator[str]:
    with fresh_database(require_server(request, "mysql").url) as url:
        yield url


@pytest.fixture
def mysql57_url(request: pytest.FixtureRequest) -> Iterator[str]:
    with fresh_database(require_server(request, "mysql57").url) as url:
        yield url


@pytest.fixture
def mariadb_url(request: pytest.FixtureRequest) -> Iterator[str]:
    with fresh_database(require_server(request, "mariadb").url) as url:
        yield url


@pytest.fixture
def mariadb102_url(request: pytest.FixtureRequest) -> Iterator[str]:
    with fresh_database(require_server(request, "mariadb102").url) as url:
        yield url


@pytest.fixture
def sqlite_url(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path / 'test.db'}"


@pytest.fixture(params=["sqlite", *DATABASES])
def database_name(request: pytest.FixtureRequest) -> str:
    """Run the test once for each database. To choose some, parametrize `database_name` with `indirect=True`."""
    return str(request.param)


@pytest.fixture
def database_url(request: pytest.FixtureRequest, database_name: str) -> str:
    """The SQLAlchemy URL (pysqlite, psycopg or PyMySQL) of an empty database for this test."""
    return str(request.getfixturevalue(f"{database_name}_url"))


@pytest.fixture
def rabbitmq_url(request: pytest.FixtureRequest) -> Iterator[str]:
    """The AMQP URL of a virtual host for this test."""
    with _virtual_host(request, "rabbitmq") as url:
        yield url


@pytest.fixture
def rabbitmq4_url(request: pytest.FixtureRequest) -> Iterator[str]:
    """Like `rabbitmq_url`, but on RabbitMQ 4."""
    with _virtual_host(request, "rabbitmq4") as url:
        yield url


@pytest.fixture(params=RABBITMQS)
def each_rabbitmq_url(request: pytest.FixtureRequest) -> str:
    """Run the test on both versions of RabbitMQ."""
    return str(request.getfixturevalue(f"{request.param}_url"))


@pytest.fixture
def kafka_url(request: pytest.FixtureRequest) -> str:
    """`kafka://host:port,host:port,host:port`. The cluster is shared: make topics with `make_topic`."""
    return require_server(request, "kafka").url


@pytest.fixture
def nats_url(request: pytest.FixtureRequest) -> str:
    """`nats://host:port` of a server with JetStream. It is shared: make streams with `nats_server.Streams`."""
    return require_server(request, "nats").url


@pytest.fixture
def redis_url(request: pytest.FixtureRequest) -> str:
    """`redis://host:port`. It is shared: name streams with `redis_server.Streams`."""
    return require_server(request, "redis").url


@pytest.fixture
def mosquitto_url(request: pytest.FixtureRequest) -> str:
    """`mqtt://host:port`. It is shared: begin topics with a name of your own."""
    return require_server(request, "mosquitto").url


@pytest.fixture
def aws_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the developer's AWS settings with credentials for the test servers."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in AWS_CREDENTIALS.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def sqs_url(request: pytest.FixtureRequest, aws_credentials: None) -> str:
    """The `sqs://` URL of ElasticMQ. It is shared: make queues with `sqs_server.Queues`."""
    return require_server(request, "sqs").url


@pytest.fixture(params=BROKERS)
def broker_name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def broker_url(request: pytest.FixtureRequest, broker_name: str) -> str:
    return str(request.getfixturevalue(f"{broker_name}_url"))


@pytest.fixture
def kafka_admin(kafka_url: str) -> AdminClient:
    return AdminClient({"bootstrap.servers": bootstrap_of(kafka_url), "log_level": 0})


@pytest.fixture
def make_topic(kafka_admin: AdminClient) -> Iterator[MakeTopic]:
    """`make_topic(12)` is the name of a new topic with 12 partitions and 3 replicas; all are deleted afterwards."""
    topics: list[str] = []

    def make(partitions: int = 6, **config: str) -> str:
        settings = {name.replace("_", "."): value for name, value in config.items()}
        topics.append(create_topic(kafka_admin, partitions, 3, settings))
        return topics[-1]

    yield make
    if topics:
        for deleted in kafka_admin.delete_topics(topics, operation_timeout=20).values():
            deleted.result(30)


@pytest.fixture
def mysqldb() -> ModuleType:
    """Import Debian's MySQLdb driver, for `mysql+mysqldb://` URLs. It stays loaded for the rest of the run."""
    folder = read_settings().get(f"{PREFIX}MYSQLDB_PATH")
    if folder is None:
        skip_or_fail(f"{PREFIX}MYSQLDB_PATH is not set; python -m services up mysqldb")
    if sys.version_info[:2] != (3, 11):
        pytest.skip("Debian 12 builds MySQLdb for Python 3.11 only")
    # Loading libmariadb.so.3 first lets the extension find it without LD_LIBRARY_PATH.
    ctypes.CDLL(str(Path(folder) / "libmariadb.so.3"), mode=ctypes.RTLD_GLOBAL)
    os.environ["MARIADB_PLUGIN_DIR"] = str(Path(folder) / "plugin")
    if folder not in sys.path:
        sys.path.append(folder)
    return importlib.import_module("MySQLdb")


@contextmanager
def _virtual_host(request: pytest.FixtureRequest, name: str) -> Iterator[str]:
    url = require_server(request, name).url
    with fresh_virtual_host(url, read_settings().get(f"{PREFIX}{name.upper()}_MANAGEMENT")) as virtual_host_url:
        yield virtual_host_url


def _probe_once(config: pytest.Config, name: str) -> Found:
    probes = config.stash[PROBES]
    if name not in probes:
        probes[name] = look_for(name, read_settings())
    return probes[name]


def require_server(request: pytest.FixtureRequest, name: str) -> Found:
    test = request.config.stash[CURRENT_TEST]
    if not test.get_closest_marker("integration"):
        pytest.fail(f"This test uses {name}, but `make test` starts no servers. Mark it with `pytest.mark.services`.")
    if name in ON_DEMAND and not test.get_closest_marker("long"):
        pytest.fail(f"This test uses {name}, but CI does not start it. Mark it with `pytest.mark.long`.")
    probe = _probe_once(request.config, name)
    if probe.problem and name in ON_DEMAND:  # `make long` stops it together with the other servers.
        (outcome,) = control.up([name])
        if outcome.problem:
            skip_or_fail(outcome.problem)
        probe = request.config.stash[PROBES][name] = look_for(name, read_settings())
    if probe.problem:
        skip_or_fail(probe.problem)
    return probe


def skip_or_fail(problem: str) -> NoReturn:
    if os.environ.get("PILLARBOX_REQUIRE_SERVICES") == "1":
        pytest.fail(problem, pytrace=False)
    pytest.skip(problem)
