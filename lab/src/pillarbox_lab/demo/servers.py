"""Databases and broker destinations that the demo makes for itself, reads back, and removes again.

On a real server they are the fault lab's: every name begins with ``pillarbox_lab_`` and carries a random part; nothing
else is touched.
"""

from __future__ import annotations

import base64
import secrets
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from sqlalchemy import Engine, create_engine

from pillarbox.brokers.embedded.log import EmbeddedLog
from pillarbox.db.engines import sqlite_engine
from pillarbox.db.tls import enforce_tls
from pillarbox.errors import BrokerUnavailableError
from pillarbox.events.destination import Destination, Topic
from pillarbox_lab.demo.options import DemoOptions
from pillarbox_lab.errors import DemoFailedError

PREFIX = "pillarbox_demo_"
_SECONDS = 10.0  # for one question to NATS


@dataclass(frozen=True, slots=True)
class World:
    """Where one way of the demo lives. ``source`` is what the stock service reads: a topic or a queue.

    ``consumer`` is the stock service's name, its group on Kafka: of this run alone, since a group of a user's own or of
    another demo would take its partitions. ``reading`` are the consumer's options: how soon the broker gives a killed
    consumer's share to the next one.
    """

    folder: Path
    shop_url: str
    stock_url: str
    consumer: str
    broker_url: str
    destination: Destination
    source: str
    reading: dict[str, Any]
    published_ids: Callable[[], list[str]]


Broker = tuple[str, str, Destination, str, dict[str, Any], Callable[[], list[str]]]
"""The last six of them."""


@contextmanager
def new_world(options: DemoOptions) -> Iterator[World]:
    """Make the databases and the destination; remove them at the end, also after an error."""
    try:
        folder = Path(tempfile.mkdtemp(prefix=PREFIX))
    except OSError as error:
        raise DemoFailedError(
            f"The demo cannot make a temporary folder: {error.strerror}.", fix="Point TMPDIR at a folder it may write."
        ) from error
    try:
        with _databases(options.database, folder) as (shop, stock), _broker(options.broker, folder) as broker:
            yield World(folder, shop, stock, *broker)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def engine_for(url: str) -> Engine:
    """An engine as a user would make it."""
    if url.startswith("sqlite"):
        return sqlite_engine(url)
    engine = create_engine(url, pool_pre_ping=True)
    enforce_tls(engine)
    return engine


@contextmanager
def _databases(given: str | None, folder: Path) -> Iterator[tuple[str, str]]:
    if given is None:  # without the lab, which needs a POSIX system
        yield f"sqlite:///{(folder / 'shop.db').as_posix()}", f"sqlite:///{(folder / 'stock.db').as_posix()}"
        return
    from pillarbox_lab.sandboxes import database_sandbox

    with database_sandbox(given, "demo") as made:
        yield made.shop_url, made.consumers_url


@contextmanager
def _broker(given: str | None, folder: Path) -> Iterator[Broker]:
    name = PREFIX + secrets.token_hex(4)
    if given is None or given.startswith("embedded:"):
        yield _embedded(name, folder / "log.db")
    elif given.startswith("nats:"):
        with _nats(given, name) as stream:
            yield stream
    else:
        from pillarbox_lab.sandboxes import broker_sandbox

        with broker_sandbox(given, "demo") as made:
            consumer, reading = f"{made.destination.name}.stock", dict(made.source_options("stock-1"))
            read = lambda: [str(one.event_id) for one in made.records()]  # noqa: E731
            yield consumer, made.url, made.destination, made.source(consumer), reading, read


def _embedded(name: str, path: Path) -> Broker:
    def read() -> list[str]:
        with EmbeddedLog(path) as log:
            return [record.headers["id"] for record in log.records(name)]

    return name, f"embedded:///{path.as_posix().lstrip('/')}", Topic(name), name, {"lease": 3.0}, read


@contextmanager
def _nats(url: str, name: str) -> Iterator[Broker]:
    """A stream with one subject of the same name. Without the server's window: duplicates are what the demo shows."""
    from pillarbox.brokers.loop_thread import LoopThread
    from pillarbox.brokers.nats.connection import connect
    from pillarbox.brokers.nats.headers import parse
    from pillarbox.brokers.nats.url import parse_nats_url

    loop = LoopThread("pillarbox-demo-nats")
    parsed = parse_nats_url(url)

    def api(subject: str, question: object = None) -> dict[str, Any]:
        async def ask() -> dict[str, Any]:
            connection = await connect(parsed, "pillarbox demo", first=0, seconds=_SECONDS)
            try:
                return await connection.ask(subject, question, _SECONDS)
            finally:
                await connection.farewell()

        return loop.ask(ask(), 3 * _SECONDS)

    def read() -> list[str]:
        async def ids() -> list[str]:
            connection = await connect(parsed, "pillarbox demo", first=0, seconds=_SECONDS)
            found, after = list[str](), 0
            try:
                while True:
                    question = {"seq": after + 1, "next_by_subj": name}
                    answer = await connection.ask(f"STREAM.MSG.GET.{name}", question, _SECONDS)
                    if "message" not in answer:
                        return found
                    after = int(answer["message"]["seq"])
                    found.append(parse(base64.b64decode(answer["message"]["hdrs"]))["id"])
            finally:
                await connection.farewell()

        return loop.ask(ids(), 6 * _SECONDS)

    try:
        made = api(f"STREAM.CREATE.{name}", {"name": name, "subjects": [name], "storage": "file", "num_replicas": 1})
        if "error" in made:
            raise BrokerUnavailableError(f"The stream {name} cannot be made: {made['error'].get('description')}.")
        joined = f"{url}{'&' if '?' in url else '?'}deduplicate=no"
        yield name, joined, Topic(name), name, {"ack_wait": 3.0}, read
    finally:
        api(f"STREAM.DELETE.{name}")
        loop.stop()
