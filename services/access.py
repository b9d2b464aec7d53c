"""Find the test servers, and create temporary databases, virtual hosts and topics on them.

The URLs come from `.services/env`, which `python -m services up` writes. Environment variables override them.
"""

import base64
import json
import os
import socket
import struct
import time
import urllib.request
import uuid
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import pika
import psycopg
import pymysql
import redis
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, NewTopic
from pika.exceptions import AMQPError
from sqlalchemy import URL, make_url

from services import mosquitto

ENV_FILE = Path(__file__).resolve().parent.parent / ".services" / "env"
PREFIX = "PILLARBOX_TEST_"
DATABASES = ("postgres", "mysql", "mysql57", "mariadb", "mariadb102")
BROKERS = ("kafka", "rabbitmq")
RABBITMQS = ("rabbitmq", "rabbitmq4")
SERVERS = (*DATABASES, *BROKERS, "rabbitmq4", "nats", "redis", "mosquitto", "sqs")
AWS_CREDENTIALS = {"AWS_ACCESS_KEY_ID": "testing", "AWS_SECRET_ACCESS_KEY": "testing"}  # The test servers accept any.


def read_settings() -> dict[str, str]:
    """Return the `PILLARBOX_TEST_*` variables from the env file and the environment."""
    lines = ENV_FILE.read_text().splitlines() if ENV_FILE.exists() else []
    settings = dict(line.split("=", 1) for line in lines if "=" in line)
    return settings | {name: value for name, value in os.environ.items() if name.startswith(PREFIX) and value}


@dataclass(frozen=True, slots=True)
class Found:
    """The result of probing a server: its URL and version, or the problem."""

    name: str
    url: str = ""
    version: str = ""
    problem: str = ""


def look_for(name: str, settings: Mapping[str, str]) -> Found:
    """Query a server's version, with a timeout of 5 s."""
    variable = f"{PREFIX}{name.upper()}"
    if variable not in settings:
        return Found(name, problem=f"{variable} is not set; python -m services up {name}")
    url = settings[variable]
    try:
        return Found(name, url, _version(name, url))
    except (pymysql.Error, psycopg.Error, KafkaException, AMQPError, redis.RedisError, OSError) as error:
        return Found(name, url, problem=f"{name} does not answer at {variable}: {error}")


@contextmanager
def fresh_database(server_url: str, template: str | None = None) -> Iterator[str]:
    """Yield the URL of a new, empty database. Afterwards, close its connections and drop it.

    The database is dropped in the background, because PostgreSQL first writes a whole checkpoint. See
    `wait_for_removals`. On PostgreSQL, ``template`` names a database to copy.
    """
    url = make_url(server_url)
    name = unique("t")
    with _connect(url) as connection, connection.cursor() as cursor:
        cursor.execute(f"CREATE DATABASE {name}" + (f" TEMPLATE {template}" if template else ""))
    try:
        yield url.set(database=name).render_as_string(hide_password=False)
    finally:
        _removals.append(_remover().submit(_remove, url, name))


def wait_for_removals(seconds: float = 120) -> None:
    """Wait until all of this process's finished databases are dropped, and raise any error from doing so."""
    while _removals:
        _removals.pop().result(seconds)


_removals: list[Future[None]] = []


@cache
def _remover() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(max_workers=1, thread_name_prefix="removing-databases")


def _remove(url: URL, name: str) -> None:
    with _connect(url) as connection, connection.cursor() as cursor:
        if url.get_backend_name() == "postgresql":
            readers = "SELECT pg_terminate_backend(active_pid, 10000) FROM pg_replication_slots WHERE database = %s"
            cursor.execute(readers, (name,))  # FORCE does not terminate replication connections
            cursor.execute(f"DROP DATABASE {name} WITH (FORCE)")
            return

        # A transaction that a test left open holds metadata locks, and DROP DATABASE would wait for them.
        cursor.execute("SHOW PROCESSLIST")  # The view fails on MySQL 9.7 while any statement contains an emoji.
        for connection_id, _user, _host, database, *_ in cursor.fetchall():
            if database == name:
                with _ignore_unknown_connection():
                    cursor.execute(f"KILL {connection_id}")
        cursor.execute(f"DROP DATABASE {name}")


@contextmanager
def fresh_virtual_host(url: str, management: str | None) -> Iterator[str]:
    """Yield the URL of a new virtual host. Without a management URL, yield the shared one instead."""
    if management is None:
        yield url
        return

    name = unique("t")
    _manage(management, "PUT", f"/api/vhosts/{name}")
    try:
        yield make_url(url).set(database=name).render_as_string(hide_password=False)
    finally:
        _manage(management, "DELETE", f"/api/vhosts/{name}")


def bootstrap_of(url: str) -> str:
    """Convert `kafka://a:1,b:2` to a value for `bootstrap.servers`."""
    return url.removeprefix("kafka://").rstrip("/")


def create_topic(admin: AdminClient, partitions: int, replication: int, config: Mapping[str, str]) -> str:
    """Create a topic, and wait up to 30 s until every broker knows it and all replicas are in sync."""
    name = unique("t")
    topic = NewTopic(name, partitions, replication, config=dict(config))
    admin.create_topics([topic], operation_timeout=20)[name].result(30)
    deadline = time.monotonic() + 30
    while True:
        cluster = admin.list_topics(name, timeout=10)
        metadata = cluster.topics[name].partitions.values()
        if (
            len(metadata) == partitions
            and all(len(item.isrs) == replication and item.leader > 0 for item in metadata)
            and all(_knows_topic(broker.host, broker.port, name) for broker in cluster.brokers.values())
        ):
            return name
        if time.monotonic() > deadline:
            raise TimeoutError(f"topic {name} has no full set of replicas after 30 s")
        time.sleep(0.02)


def _knows_topic(host: str, port: int, topic: str) -> bool:
    """Send a Metadata request (version 4) to one Kafka broker. AdminClient would choose the broker itself."""
    name = struct.pack(">h", len(topic)) + topic.encode()
    # The API key, the version, a correlation ID, no client ID, one topic, and no automatic creation of topics.
    request = struct.pack(">hhihi", 3, 4, 0, -1, 1) + name + b"\0"
    with socket.create_connection((host, port), timeout=10) as connection, connection.makefile("rb") as stream:
        connection.sendall(struct.pack(">i", len(request)) + request)
        response = stream.read(int.from_bytes(stream.read(4)))
    return b"\0\0" + name in response  # The topic's error code comes before its name.


def unique(prefix: str) -> str:
    return f"{prefix}_{uuid.uuid4().hex[:16]}"


def _version(name: str, url: str) -> str:
    if name == "kafka":
        brokers = AdminClient({"bootstrap.servers": bootstrap_of(url), "log_level": 0}).list_topics(timeout=5).brokers
        return f"{len(brokers)} brokers"
    if name in RABBITMQS:
        return _rabbitmq_version(url)
    if name == "nats":
        return _nats_version(url)
    if name == "redis":
        with redis.Redis.from_url(url, socket_timeout=5, socket_connect_timeout=5) as client:
            return str(client.info("server")["redis_version"])
    if name == "sqs":
        endpoint = make_url(url.partition("endpoint=")[2])
        socket.create_connection((endpoint.host, endpoint.port or 80), timeout=5).close()
        return "ElasticMQ"
    if name == "mosquitto":
        return _mqtt_version(make_url(url))

    with _connect(make_url(url)) as connection, connection.cursor() as cursor:
        cursor.execute("SHOW server_version" if name == "postgres" else "SELECT version()")
        row = cursor.fetchone()
        assert row is not None
        return str(row[0])


def _mqtt_version(url: URL) -> str:
    if not mosquitto.answers(url.host or "", url.port or 1883):
        raise ConnectionError("no MQTT 5 client is accepted")
    return "MQTT 5"


def _nats_version(url: str) -> str:
    """Read the version from the INFO line that the server sends on connect."""
    host, _, port = url.rpartition("@")[2].removeprefix("nats://").partition(":")
    with socket.create_connection((host, int(port)), timeout=5) as connection, connection.makefile("rb") as lines:
        return str(json.loads(lines.readline().removeprefix(b"INFO "))["version"])


def _rabbitmq_version(url: str) -> str:
    parameters = pika.URLParameters(url)
    parameters.socket_timeout = parameters.stack_timeout = 5
    connection = pika.BlockingConnection(parameters)
    # pika exposes the server's properties only on the private connection object.
    version = connection._impl.server_properties["version"]
    connection.close()
    return str(version)


def _connect(url: URL) -> "psycopg.Connection | pymysql.Connection":
    if url.get_backend_name() == "postgresql":
        plain = url.set(drivername="postgresql").render_as_string(hide_password=False)
        return psycopg.connect(plain, autocommit=True, connect_timeout=5)

    connection: pymysql.Connection = pymysql.connect(
        host=url.host,
        port=url.port or 3306,
        user=url.username,
        password=url.password or "",
        autocommit=True,
        connect_timeout=5,
        read_timeout=30,
    )
    return connection


@contextmanager
def _ignore_unknown_connection() -> Iterator[None]:
    try:
        yield
    except pymysql.Error as error:
        if error.args[0] != 1094:  # ER_NO_SUCH_THREAD
            raise


def _manage(management: str, method: str, path: str) -> None:
    url = make_url(management)
    login = base64.b64encode(f"{url.username}:{url.password}".encode()).decode()
    request = urllib.request.Request(
        f"{url.drivername}://{url.host}:{url.port}{path}",
        method=method,
        headers={"Authorization": f"Basic {login}", "Content-Type": "application/json"},
    )
    # RabbitMQ answers a DELETE only after it has removed the messages, and one test leaves a million of them.
    urllib.request.urlopen(request, timeout=100).close()
