"""One synchronous interface to the plain connections of all supported drivers, so that a test can run with each."""

import asyncio
import inspect
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import copy_context
from typing import Any

import asyncpg
import psycopg
import pymysql
from sqlalchemy import make_url

from pillarbox import AsyncInbox, AsyncOutbox, Event, Inbox, Outbox, Queued


def dsn_of(url: str) -> str:
    return make_url(url).set(drivername="postgresql").render_as_string(hide_password=False)


class Client:
    """An application with one connection in autocommit mode. ``options`` go to the driver's connect function."""

    def __init__(self, driver: str, url: str, stack: ExitStack, **options: Any) -> None:
        self.driver, self.url = driver, url
        self.is_async = driver.startswith("async")
        self._runner = stack.enter_context(asyncio.Runner())
        self.outbox: Any = AsyncOutbox() if self.is_async else Outbox()
        self.inbox: Any = AsyncInbox("stock") if self.is_async else Inbox("stock")
        self.pool: Any = None
        if driver == "asyncpg_pool":
            self.pool = self.call(lambda: asyncpg.create_pool(dsn_of(url), min_size=1, max_size=1, **options))
            self.connection = self.call(self.pool.acquire)
        elif driver == "asyncpg":
            self.connection = self.call(lambda: asyncpg.connect(dsn_of(url), **options))
        elif driver == "pymysql":
            login = make_url(url).translate_connect_args(username="user")
            self.connection = pymysql.connect(**login | {"autocommit": True} | options)
        else:
            connect = psycopg.AsyncConnection.connect if self.is_async else psycopg.connect
            self.connection = self.call(lambda: connect(dsn_of(url), **{"autocommit": True} | options))
        stack.callback(self.close)

    def call(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call a function, and await its result if necessary."""

        async def run() -> Any:
            result = function(*args, **kwargs)
            return await result if inspect.isawaitable(result) else result

        return self._runner.run(run(), context=copy_context()) if self.is_async else function(*args, **kwargs)

    def close(self) -> None:
        if self.pool is not None:
            self.call(self.pool.terminate)
        elif getattr(self.connection, "open", True):
            self.call(self.connection.close)

    def execute(self, *statements: str) -> None:
        for sql in statements:
            self.call(self.connection.query if self.driver == "pymysql" else self.connection.execute, sql)

    def add(self, payload: object = 1, to: Any = "orders", **options: Any) -> Queued:
        return self.call(self.outbox.add, self.connection, Event(payload, type="t", key="k"), to, **options)

    def add_all(self, events: list[Event[Any]], to: Any = "orders", **options: Any) -> list[Queued]:
        return self.call(self.outbox.add_all, self.connection, events, to, **options)

    def once(self, event_id: str) -> bool:
        return self.call(self.inbox.once, self.connection, event_id)

    @contextmanager
    def enter(self, manager: Any) -> Iterator[None]:
        """Enter a synchronous or async context manager."""
        enter, leave = ("__aenter__", "__aexit__") if self.is_async else ("__enter__", "__exit__")
        self.call(getattr(manager, enter))
        try:
            yield
        except BaseException as error:
            self.call(getattr(manager, leave), type(error), error, error.__traceback__)
            raise
        self.call(getattr(manager, leave), None, None, None)

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Run a transaction in the way that the driver recommends."""
        if self.driver != "pymysql":
            with self.enter(self.connection.transaction()):
                yield
            return
        self.connection.begin()
        try:
            yield
        except BaseException:
            self.connection.rollback()
            raise
        self.connection.commit()


@contextmanager
def open_client(driver: str, url: str, **options: Any) -> Iterator[Client]:
    with ExitStack() as stack:
        yield Client(driver, url, stack, **options)
