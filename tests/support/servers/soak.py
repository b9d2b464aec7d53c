"""Run a soak test on servers that may be killed: `python -m tests.support.servers.soak mysql-kafka --minutes 10 …`.

This script starts the servers, and gives ``pillarbox lab soak`` the commands that restart them. It passes on the
remaining arguments, and returns that command's exit status.
"""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

from sqlalchemy import NullPool, create_engine, exc

from services.access import AWS_CREDENTIALS
from services.elasticmq import ElasticMQ
from services.own_mysql import own_mysql
from services.own_postgres import own_postgres
from tests.support.servers.kafka_broker import KafkaBroker, kafka_broker
from tests.support.servers.own_rabbitmq import own_rabbitmq
from tests.support.servers.redis_server import own_redis
from tests.support.servers.restarting import Commanded, commanded
from tests.support.servers.sqs_server import Queues, own_server

DROP_SECONDS = 1.5
SESSIONS_TO_END = 40
VISIBILITY_TIMEOUT = 4


@dataclass(frozen=True, slots=True)
class SoakBroker:
    """A temporary broker, the functions that disturb it, and the fields of `SoakOptions` that it needs."""

    url: str
    faults: tuple[Callable[[], None], ...] = ()
    options: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Pair:
    """A temporary database and broker, the commands that inject faults into them, and the broker's soak options."""

    database: str
    broker: str
    commands: tuple[Commanded, ...]
    options: Mapping[str, Any]


@contextmanager
def kafka(database_url: str) -> Iterator[SoakBroker]:
    """The faults kill and restart Kafka, and drop its responses for a while."""
    with kafka_broker() as broker:
        yield SoakBroker(broker.url, (restart(broker.kill, broker.start), lambda: _drop_responses(broker)))


@contextmanager
def rabbitmq(database_url: str) -> Iterator[SoakBroker]:
    with own_rabbitmq() as broker:
        yield SoakBroker(broker.url, (restart(broker.parts()[broker.name].kill, broker.start),))


@contextmanager
def database_broker(database_url: str) -> Iterator[SoakBroker]:
    """The broker is in the outbox's database, so it needs no faults of its own."""
    yield SoakBroker("database", options={"consumer_options": {"lease": 3}})


@contextmanager
def redis(database_url: str) -> Iterator[SoakBroker]:
    """The consumers trim each entry as soon as they may, so that trimming too much would show as a loss."""
    with own_redis() as server:
        options = {"consumer_options": {"lease": 3, "keep": 0}}
        yield SoakBroker(server.url, (restart(server.kill, server.start),), options)


@contextmanager
def sqs(database_url: str) -> Iterator[SoakBroker]:
    """A FIFO queue. ElasticMQ keeps its messages in memory, so the fault freezes the server instead of killing it."""
    with own_server(ElasticMQ) as server, patch.dict(os.environ, AWS_CREDENTIALS):

        def freeze() -> None:
            server.parts()[server.name].send(signal.SIGSTOP)
            time.sleep(VISIBILITY_TIMEOUT + 1)
            server.parts()[server.name].send(signal.SIGCONT)

        queue = Queues(server.url).make()
        options = {"rate": 20, "destination": queue, "consumer_options": {"visibility_timeout": VISIBILITY_TIMEOUT}}
        yield SoakBroker(server.url, (freeze,), options)


DATABASES: dict[str, Callable[[], AbstractContextManager[Any]]] = {
    "postgres": lambda: own_postgres(wal_level="logical"),
    "mysql": own_mysql,
}
BROKERS: dict[str, Callable[[str], AbstractContextManager[SoakBroker]]] = {
    "database": database_broker,
    "kafka": kafka,
    "rabbitmq": rabbitmq,
    "redis": redis,
    "sqs": sqs,
}
PAIRS = [
    "mysql-database",
    "postgres-database",
    "mysql-kafka",
    "postgres-rabbitmq",
    "postgres-redis",
    "postgres-sqs",
]
"""The combinations that the long tests run. The script accepts any `DATABASE-BROKER`."""


@contextmanager
def start_pair(name: str) -> Iterator[Pair]:
    """Start the database and the broker of a name such as `mysql-kafka`."""
    database_name, _, broker_name = name.partition("-")
    with DATABASES[database_name]() as database, BROKERS[broker_name](database.url) as broker, ExitStack() as cleanup:
        faults = (restart(database.kill, database.start), *broker.faults, lambda: _end_random_sessions(database.url))
        commands = tuple(cleanup.enter_context(commanded(fault)) for fault in faults)
        yield Pair(database.url, broker.url, commands, broker.options)


def restart(kill: Callable[[], object], start: Callable[[], object]) -> Callable[[], None]:
    """Return a fault that kills a server and starts it again."""

    def fault() -> None:
        kill()
        start()

    return fault


def _drop_responses(broker: KafkaBroker) -> None:
    broker.proxy.drop_responses()
    time.sleep(DROP_SECONDS)
    broker.proxy.heal()


def _end_random_sessions(url: str) -> None:
    """End single database sessions, so that a running relay loses its session lock or its wake-up connection."""
    engine = create_engine(url, poolclass=NullPool, isolation_level="AUTOCOMMIT")
    find, end = "SELECT id FROM information_schema.processlist WHERE LEFT(db, 14) = 'pillarbox_lab_'", "KILL {}"
    if engine.dialect.name == "postgresql":
        find = "SELECT pid FROM pg_stat_activity WHERE LEFT(datname, 14) = 'pillarbox_lab_'"
        end = "SELECT pg_terminate_backend({})"
    with engine.connect() as connection:
        for _ in range(SESSIONS_TO_END):
            if sessions := connection.exec_driver_sql(find).scalars().all():
                with suppress(exc.OperationalError):  # The session may have ended meanwhile.
                    connection.exec_driver_sql(end.format(random.choice(sessions)))
            time.sleep(0.1)


def _to_arguments(options: Mapping[str, Any]) -> Iterator[str]:
    for name, value in options.items():
        yield "--" + name.replace("_", "-")
        if value is not True:
            yield value if isinstance(value, str) else json.dumps(value)


def main(arguments: list[str]) -> int:
    """Start the pair, and run the soak on it."""
    if not arguments or arguments[0].startswith("-"):
        print(__doc__, f"Databases: {', '.join(DATABASES)}. Brokers: {', '.join(BROKERS)}.", sep="\n")
        return 2
    with start_pair(arguments[0]) as pair:
        command = [sys.executable, "-m", "pillarbox", "lab", "soak", *_to_arguments(pair.options), *arguments[1:]]
        command += ["--database", pair.database, "--broker", pair.broker]
        for disturbance in pair.commands:
            command += ["--disturb", disturbance.command]
        status = subprocess.run(command, check=False).returncode
        for disturbance in pair.commands:
            print(f"called {disturbance.times} times, errors: {disturbance.errors}")
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
