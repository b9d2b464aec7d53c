"""The database *sandbox*: two temporary databases, on a server or in SQLite files, for one test (a *cell*).

The lab *reserves* each name in a local file, the *journal*, so that a later run can drop what a killed run left behind.
On a server, it also gives each database a *marker* (a comment or a table) to show that the lab created it.
"""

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

from pillarbox.db.application.transaction_state import is_autocommit
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.execution_options import BEGIN_OPTION
from pillarbox.db.error_translation import translate_error
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.inspection import detect_capabilities
from pillarbox.db.migrations.install import install
from pillarbox.db.schema import inbox_parked
from pillarbox.db.urls import parse_url
from pillarbox.errors import InvalidUrlError
from pillarbox.ops.sql.facts import count_deliveries
from pillarbox_lab.alarms import (
    application_tables,
    consumer_tables,
    create_plain_engine,
    lab_notification,
    with_timestamp_defaults,
)
from pillarbox_lab.model import EventId, Facts, NotVisible, Record
from pillarbox_lab.ports import Address
from pillarbox_lab.sandboxes.broker import measure_clock_offset
from pillarbox_lab.sandboxes.dialects import SERVERS, ServerDialect, Sqlite
from pillarbox_lab.sandboxes.facts import read_facts
from pillarbox_lab.sandboxes.reservations import (
    PREFIX,
    abandoned_reservations,
    delete_journal,
    locally_reserved_names,
    reserve_name,
    temporary_folder,
)

T = TypeVar("T")

RETRY_TIMEOUT: Final = 20.0
"""How many seconds the lab retries a query while the database is restarting or busy."""

_SUFFIXES: Final = ("shop", "consumers")
_RESOURCE_KIND: Final = "database"
_PACKAGE_BY_DRIVER: Final = {"pymysql": "PyMySQL", "mysqldb": "mysqlclient"}


@dataclass(slots=True)
class DatabaseSandbox:
    """The two databases of one cell.

    The *shop* database belongs to the application that sends events. It has the business table ``lab_alarm`` and the
    outbox. The consumers' database has the table ``lab_notification`` and the inbox.
    """

    dialect: ServerDialect | Sqlite
    shop_url: str
    consumers_url: str
    _shop: Engine
    _consumers: Engine

    @property
    def name(self) -> str:
        """The kind of database: ``postgres``, ``mysql``, ``mariadb`` or ``sqlite``."""
        return self.dialect.name

    @property
    def address(self) -> Address | None:
        """The server's TCP address, or None for a file or a Unix socket."""
        url = make_url(self.shop_url)
        port = url.port or self.dialect.default_port
        return Address(url.host, port) if url.host and port else None

    def url_through_proxy(self, url: str, port: int) -> str:
        """Return ``url`` rewritten to connect through a proxy on this local port."""
        if self.address is None:
            return url
        return make_url(url).set(host="127.0.0.1", port=port).render_as_string(hide_password=False)

    def facts(self, event_ids: Sequence[EventId], records: Sequence[Record] | NotVisible) -> tuple[Facts, ...]:
        """Return the committed rows of these events, and of any other events in the broker's `records`."""
        return self._read(lambda shop, consumers: read_facts(shop, consumers, event_ids, records))

    def install_consumer_outbox(self) -> DatabaseSandbox:
        """Install an outbox in the consumers' database, and return a sandbox that uses it as the shop database."""
        install(self._consumers, ["outbox"])
        return replace(self, shop_url=self.consumers_url, _shop=self._consumers)

    def install_inbox_in_shop(self) -> DatabaseSandbox:
        """Create the consumers' tables in the shop database, and return a sandbox that uses only that database."""
        install(self._shop, ["inbox"])
        with_timestamp_defaults(consumer_tables, self._shop.dialect.name).create_all(self._shop)
        return replace(self, consumers_url=self.shop_url, _consumers=self._shop)

    def count_pending(self) -> int:
        """Count the deliveries (one per event and destination) that are neither sent nor dead-lettered."""
        counts = self._read(lambda shop, _: count_deliveries(shop))
        return sum(count for state, count in counts.items() if state not in ("SENT", "DEAD"))

    def count_applied(self, consumer: str, event_ids: Collection[str]) -> int:
        """Count how many of these events the consumer has applied at least once."""
        condition = lab_notification.c.event_id.in_(list(event_ids)) & (lab_notification.c.consumer == consumer)
        query = select(func.count(lab_notification.c.event_id.distinct())).where(condition)
        return self._read(lambda _, consumers: consumers.scalar(query) or 0)

    def count_parked(self, consumer: str) -> int:
        """Count the events that the consumer has acknowledged to the broker, and will still run."""
        query = select(func.count()).where(inbox_parked.c.consumer == consumer, inbox_parked.c.state != "DEAD")
        return self._read(lambda _, consumers: consumers.scalar(query) or 0)

    def settings(self) -> Mapping[str, Any]:
        """Return the settings of the server, the driver, and an application session with default options.

        ``relay_isolation_level`` is the isolation level that Pillarbox sets for relays and the inbox.
        """
        relay_isolation_level = self._read(lambda shop, _: shop.get_isolation_level())

        engine = create_plain_engine(self.shop_url)
        try:
            with engine.connect() as connection, connection.begin():
                return {
                    "database": self.name,
                    "driver": _describe_driver(engine),
                    "isolation_level": connection.get_isolation_level(),
                    "autocommit": is_autocommit(connection),
                    "relay_isolation_level": relay_isolation_level,
                    **self.dialect.settings(connection),
                }
        except exc.DBAPIError as error:
            raise translate_error(error, self.shop_url) from error
        finally:
            engine.dispose()

    def clock_offset(self) -> float:
        """Return the database's clock minus the local clock, in seconds. This is always 0 for SQLite."""
        clock_sql = self.dialect.clock_sql
        if clock_sql is None:
            return 0.0
        return self._read(
            lambda shop, _: measure_clock_offset(lambda: float(shop.exec_driver_sql(clock_sql).scalar_one()))
        )

    def _read(self, work: Callable[[Connection, Connection], T]) -> T:
        def read() -> T:
            # DEFERRED avoids taking SQLite's write lock.
            options = {BEGIN_OPTION: "DEFERRED"}
            with self._shop.connect() as shop, self._consumers.connect() as consumers:
                return work(shop.execution_options(**options), consumers.execution_options(**options))

        return _with_retries(read, self.shop_url)


def _with_retries(query: Callable[[], T], url: str | URL) -> T:
    """Run a query, retrying after lost connections and lock conflicts, because the server may be restarting."""
    deadline = time.monotonic() + RETRY_TIMEOUT
    while True:
        try:
            return query()
        except exc.DBAPIError as error:
            if (
                classify_error(error) not in (ErrorKind.UNAVAILABLE, ErrorKind.LOCK_CONFLICT)
                or time.monotonic() > deadline
            ):
                raise translate_error(error, url) from error
            time.sleep(0.2)


def _describe_driver(engine: Engine) -> str:
    """Return the driver's name and version, such as ``psycopg 3.3.9``."""
    name = engine.dialect.driver
    if name == "pysqlite":
        return "Python's sqlite3"
    try:
        return f"{name} {version(_PACKAGE_BY_DRIVER.get(name, name))}"
    except PackageNotFoundError:
        return name


# Creating and deleting sandboxes -------------------------------------------------------------------------------------


@contextmanager
def sqlite_sandbox(cell: str) -> Iterator[DatabaseSandbox]:
    """Create two SQLite files in a temporary folder, and delete them on exit."""
    with temporary_folder(cell) as folder:
        shop, consumers = (f"sqlite:///{(folder / f'{suffix}.db').as_posix()}" for suffix in _SUFFIXES)
        with _set_up_sandbox(Sqlite(), shop, consumers) as sandbox:
            yield sandbox


@contextmanager
def server_sandbox(url: str, cell: str) -> Iterator[DatabaseSandbox]:
    """Create the databases ``<name>_shop`` and ``<name>_consumers``, and drop them on exit.

    The database named in ``url`` is only used to connect. It is not modified.
    """
    server = _server_url(url)
    with _admin_runner(server) as run:
        dialect = run(_detect_dialect)
        with reserve_name(_RESOURCE_KIND, cell) as reservation:
            names = [f"{reservation.name}_{suffix}" for suffix in _SUFFIXES]
            try:
                for name in names:
                    run(partial(dialect.create, name=name))

                shop, consumers = (server.set(database=name).render_as_string(hide_password=False) for name in names)
                with _set_up_sandbox(dialect, shop, consumers) as sandbox:
                    yield sandbox
            finally:
                with reservation.cleanup():
                    for name in names:
                        run(partial(dialect.drop, name=name))


@contextmanager
def _set_up_sandbox(dialect: ServerDialect | Sqlite, shop_url: str, consumers_url: str) -> Iterator[DatabaseSandbox]:
    """Create the tables in two empty databases and yield their sandbox. Close all connections on exit."""
    shop = create_own_engine(shop_url, pool_size=2)
    consumers = create_own_engine(consumers_url, pool_size=2)
    try:
        install(shop, ["outbox"])
        with_timestamp_defaults(application_tables, shop.dialect.name).create_all(shop)
        install(consumers, ["inbox"])
        with_timestamp_defaults(consumer_tables, consumers.dialect.name).create_all(consumers)
        yield DatabaseSandbox(dialect, shop_url, consumers_url, shop, consumers)
    except exc.DBAPIError as error:
        raise translate_error(error, shop_url) from error
    finally:
        shop.dispose()
        consumers.dispose()


def find_conflicting_databases(url: str, prefix: str) -> list[str]:
    """Return the databases whose names start with ``prefix`` but that the lab did not create."""
    with _admin_runner(_server_url(url)) as run:
        databases: Mapping[str, bool] = run(
            lambda connection: _detect_dialect(connection).list_databases(connection, prefix)
        )
    # A run may have been killed before it marked its new database, so a reserved name also counts as the lab's.
    reserved_names = {f"{name}_{suffix}" for name in locally_reserved_names() for suffix in _SUFFIXES}
    return sorted(name for name, marked in databases.items() if not marked and name not in reserved_names)


def remove_leftover_databases(url: str) -> list[str]:
    """Drop the databases that killed runs on this machine left behind, and return their names."""
    removed: list[str] = []
    with _admin_runner(_server_url(url)) as run, abandoned_reservations(_RESOURCE_KIND) as reservations:
        leftovers = {
            f"{reservation.name}_{suffix}": reservation for reservation in reservations for suffix in _SUFFIXES
        }

        def remove(connection: Connection) -> None:
            dialect = _detect_dialect(connection)
            for name in sorted(dialect.list_databases(connection, PREFIX).keys() & leftovers.keys()):
                dialect.drop(connection, name)
                removed.append(name)

        if leftovers:
            run(remove)

        for reservation in {leftovers[name] for name in removed}:
            delete_journal(reservation.name)

    return removed


@contextmanager
def _admin_runner(url: URL) -> Iterator[Callable[[Callable[[Connection], Any]], Any]]:
    """Yield a function that runs a callback with an autocommit connection to ``url``."""
    engine = create_own_engine(url, pool_size=1)

    def run(work: Callable[[Connection], T]) -> T:
        def attempt() -> T:
            with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
                return work(connection)

        return _with_retries(attempt, url)

    try:
        yield run
    finally:
        engine.dispose()


def _server_url(url: str) -> URL:
    """Parse a server's URL. SQLite URLs are rejected, because the lab creates its own files."""
    try:
        parsed = parse_url(url)
        backend = parsed.get_backend_name()
    except (exc.ArgumentError, ImportError, ValueError) as error:
        raise translate_error(error, url) from error
    if backend == "sqlite":
        raise InvalidUrlError("The lab creates its own SQLite files.", fix="Omit --database, or give a server's URL.")
    return parsed


def _detect_dialect(connection: Connection) -> ServerDialect:
    return SERVERS[detect_capabilities(connection).server]
