"""A cell's two databases, on a server or in SQLite files: made, read, and removed."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from typing import Any, Final, TypeVar

from sqlalchemy import Connection, Engine, exc, func, make_url, select
from sqlalchemy.engine import URL

from pillarbox.db.engines import BEGIN_OPTION, relay_engine
from pillarbox.db.errors import ErrorKind, classify_error, parse_url, translate_error
from pillarbox.db.inspection import detect_capabilities
from pillarbox.db.migrations.install import install
from pillarbox.db.transaction_state import is_autocommit
from pillarbox.errors import InvalidUrlError
from pillarbox.ops.sql.facts import count_deliveries
from pillarbox.testing.proxy import Address
from pillarbox_lab.alarms import consumer_tables, lab_notification, plain_engine, shop_tables, tables_for
from pillarbox_lab.model import EventId, Facts, NotVisible, Record
from pillarbox_lab.sandboxes.broker import offset
from pillarbox_lab.sandboxes.claims import PREFIX, abandoned, claim, claimed_here, forget, own_folder
from pillarbox_lab.sandboxes.database_kinds import SERVERS, ServerKind, Sqlite
from pillarbox_lab.sandboxes.facts import read_facts

T = TypeVar("T")

PATIENCE: Final = 20.0
"""Seconds for a database that was just killed, restarted or is busy to answer a question of the lab."""

_PARTS: Final = ("shop", "consumers")
_CLAIMED: Final = "database"
_DISTRIBUTIONS: Final = {"pymysql": "PyMySQL", "mysqldb": "mysqlclient"}


@dataclass(slots=True)
class DatabaseSandbox:
    """One database server (or SQLite), and in it the two databases of one cell: the shop's and the consumers'.

    Tables: ``lab_alarm`` and the outbox at the shop; ``lab_notification`` and the inbox with the consumers.
    """

    kind: ServerKind | Sqlite
    shop_url: str
    consumers_url: str
    _shop: Engine
    _consumers: Engine

    @property
    def name(self) -> str:
        """postgres, mysql, mariadb or sqlite."""
        return self.kind.name

    @property
    def address(self) -> Address | None:
        """Where the server listens; None for a file or a Unix socket: no network in between."""
        url = make_url(self.shop_url)
        port = url.port or self.kind.default_port
        return Address(url.host, port) if url.host and port else None

    def through(self, url: str, port: int) -> str:
        """The same database through a proxy on 127.0.0.1."""
        if self.address is None:
            return url
        return make_url(url).set(host="127.0.0.1", port=port).render_as_string(hide_password=False)

    def facts(self, event_ids: Sequence[EventId], records: Sequence[Record] | NotVisible) -> tuple[Facts, ...]:
        """All rows of these events and of those that only ``records`` know, as they are committed now."""
        return self._read(lambda shop, consumers: read_facts(shop, consumers, event_ids, records))

    def downstream(self) -> DatabaseSandbox:
        """The same with the consumers as the shop: their database gets an outbox for events of their own."""
        install(self._consumers, ["outbox"])
        return replace(self, shop_url=self.consumers_url, _shop=self._consumers)

    def waiting(self) -> int:
        """Deliveries of the outbox that are neither sent nor given up."""
        counts = self._read(lambda shop, _: count_deliveries(shop).counts)
        return sum(count for state, count in counts.items() if state not in ("SENT", "DEAD"))

    def applied(self, consumer: str, event_ids: Collection[str]) -> int:
        """How many of these events the consumer has applied at least once."""
        theirs = lab_notification.c.event_id.in_(list(event_ids)) & (lab_notification.c.consumer == consumer)
        query = select(func.count(lab_notification.c.event_id.distinct())).where(theirs)
        return self._read(lambda _, consumers: consumers.scalar(query) or 0)

    def settings(self) -> Mapping[str, Any]:
        """The server, the driver, and what an application's session gets that asks for nothing special.

        ``relay_isolation_level`` is what Pillarbox asks for in its own sessions: those of relays and of the inbox.
        """
        own = self._read(lambda shop, _: shop.get_isolation_level())
        engine = plain_engine(self.shop_url)
        try:
            with engine.connect() as connection, connection.begin():
                return {
                    "database": self.name,
                    "driver": _driver_of(engine),
                    "isolation_level": connection.get_isolation_level(),
                    "autocommit": is_autocommit(connection),
                    "relay_isolation_level": own,
                    **self.kind.settings(connection),
                }
        except exc.DBAPIError as error:
            raise translate_error(error, self.shop_url) from error
        finally:
            engine.dispose()

    def clock_offset(self) -> float:
        """The database's clock minus this process's, in seconds. A file's clock is this machine's own: 0."""
        clock = self.kind.clock
        if clock is None:
            return 0.0
        return self._read(lambda shop, _: offset(lambda: float(shop.exec_driver_sql(clock).scalar_one())))

    def _read(self, work: Callable[[Connection, Connection], T]) -> T:
        def read() -> T:
            # DEFERRED: on SQLite without the write lock.
            options = {BEGIN_OPTION: "DEFERRED"}
            with self._shop.connect() as shop, self._consumers.connect() as consumers:
                return work(shop.execution_options(**options), consumers.execution_options(**options))

        return _patiently(read, self.shop_url)


def _patiently(ask: Callable[[], T], url: str | URL) -> T:
    """Again, where the connection was lost or the server is busy: it may be coming up."""
    until = time.monotonic() + PATIENCE
    while True:
        try:
            return ask()
        except exc.DBAPIError as error:
            if (
                classify_error(error) not in (ErrorKind.UNAVAILABLE, ErrorKind.LOCK_CONFLICT)
                or time.monotonic() > until
            ):
                raise translate_error(error, url) from error
            time.sleep(0.2)


def _driver_of(engine: Engine) -> str:
    """The driver and its version, as ``psycopg 3.3.9``."""
    name = engine.dialect.driver
    if name == "pysqlite":
        return "sqlite3 of Python"
    try:
        return f"{name} {version(_DISTRIBUTIONS.get(name, name))}"
    except PackageNotFoundError:
        return name


# Making and removing -------------------------------------------------------------------------------------------------


@contextmanager
def sandbox_in_files(cell: str) -> Iterator[DatabaseSandbox]:
    """Two SQLite files in a temporary folder, which is removed at the end, also after an error."""
    with own_folder(cell) as folder:
        shop, consumers = (f"sqlite:///{(folder / f'{part}.db').as_posix()}" for part in _PARTS)
        with _installed(Sqlite(), shop, consumers) as sandbox:
            yield sandbox


@contextmanager
def sandbox_on_server(url: str, cell: str) -> Iterator[DatabaseSandbox]:
    """The databases ``…_shop`` and ``…_consumers``, removed at the end, also after an error.

    The database of ``url`` is connected to and otherwise left alone.
    """
    server = _server_url(url)
    with _administration(server) as run:
        kind = run(_kind)
        with claim(_CLAIMED, cell) as claimed:
            names = [f"{claimed.name}_{part}" for part in _PARTS]
            try:
                for name in names:
                    run(partial(kind.create, name=name))
                shop, consumers = (server.set(database=name).render_as_string(hide_password=False) for name in names)
                with _installed(kind, shop, consumers) as sandbox:
                    yield sandbox
            finally:
                with claimed.removing():
                    for name in names:
                        run(partial(kind.drop, name=name))


@contextmanager
def _installed(kind: ServerKind | Sqlite, shop_url: str, consumers_url: str) -> Iterator[DatabaseSandbox]:
    """In two databases that are there and empty: makes the tables, closes every connection at the end."""
    shop, consumers = (relay_engine(url, pool_size=2) for url in (shop_url, consumers_url))
    try:
        install(shop, ["outbox"])
        tables_for(shop_tables, shop.dialect.name).create_all(shop)
        install(consumers, ["inbox"])
        tables_for(consumer_tables, consumers.dialect.name).create_all(consumers)
        yield DatabaseSandbox(kind, shop_url, consumers_url, shop, consumers)
    except exc.DBAPIError as error:
        raise translate_error(error, shop_url) from error
    finally:
        shop.dispose()
        consumers.dispose()


def foreign_databases(url: str, prefix: str) -> list[str]:
    """Databases whose names begin so and that no run of the lab has made."""
    with _administration(_server_url(url)) as run:
        found: Mapping[str, bool] = run(lambda connection: _kind(connection).found(connection, prefix))
    ours = {f"{name}_{part}" for name in claimed_here() for part in _PARTS}  # perhaps killed before the mark was set
    return sorted(name for name, marked in found.items() if not marked and name not in ours)


def remove_left_databases(url: str) -> list[str]:
    """Remove the databases that killed runs on this machine have left on the server; returns their names."""
    removed: list[str] = []
    with _administration(_server_url(url)) as run, abandoned(_CLAIMED) as claims:
        left = {f"{one.name}_{part}": one for one in claims for part in _PARTS}

        def remove(connection: Connection) -> None:
            kind = _kind(connection)
            for name in sorted(kind.found(connection, PREFIX).keys() & left.keys()):
                kind.drop(connection, name)
                removed.append(name)

        if left:
            run(remove)
        for one in {left[name] for name in removed}:
            forget(one.name)
    return removed


@contextmanager
def _administration(url: URL) -> Iterator[Callable[[Callable[[Connection], Any]], Any]]:
    """A function that does something with an AUTOCOMMIT connection to ``url``."""
    engine = relay_engine(url, pool_size=1)

    def run(work: Callable[[Connection], T]) -> T:
        def do() -> T:
            with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
                return work(connection)

        return _patiently(do, url)

    try:
        yield run
    finally:
        engine.dispose()


def _server_url(url: str) -> URL:
    """The URL as SQLAlchemy has it; InvalidUrlError (PB-002) for SQLite, whose files the lab makes itself."""
    try:
        parsed = parse_url(url)
        backend = parsed.get_backend_name()
    except (exc.ArgumentError, ImportError, ValueError) as error:
        raise translate_error(error, url) from error
    if backend == "sqlite":
        raise InvalidUrlError("The lab makes its own SQLite files.", fix="Leave --database out, or name a server.")
    return parsed


def _kind(connection: Connection) -> ServerKind:
    return SERVERS[detect_capabilities(connection).server]
