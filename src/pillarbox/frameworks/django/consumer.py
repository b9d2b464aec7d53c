"""Consumers whose handlers use the Django ORM. A handler's writes and its inbox record share one ``atomic`` block."""

from __future__ import annotations

import inspect
import re
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from django.apps import apps
from django.db import Error, close_old_connections, connections, reset_queries
from django.utils.module_loading import module_has_submodule
from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from pillarbox import consumer as consume
from pillarbox.consumer import Broker, ConsumerSettings, FailurePolicy
from pillarbox.consumer.consumer import H
from pillarbox.consumer.handling.handlers import Handler, HandlerArgument, event_type_name
from pillarbox.consumer.handling.inbox_connection import InboxConnection
from pillarbox.consumer.runtime import ConsumerRuntime
from pillarbox.consumer.start_position import StartAt
from pillarbox.db.connections.engines import BEGIN_OPTION
from pillarbox.db.connections.network_timeouts import timeout_arguments
from pillarbox.errors import (
    HandlerEndedTransactionError,
    InvalidConsumerError,
    InvalidHandlerError,
    ObjectImportError,
    PillarboxError,
)
from pillarbox.frameworks.django import conf
from pillarbox.frameworks.django.engines import standalone_engine
from pillarbox.frameworks.django.transactions import atomic_engine
from pillarbox.text.logs import get_logger
from pillarbox.wiring.brokers import import_consumer_broker

log = get_logger("pillarbox.consumer")

_USES_PILLARBOX: Final = re.compile(rb"pillarbox|\.on(?:_batch)?\(")  # an import, or a handler's decorator


class _DjangoConnection(InboxConnection):
    """Gives a worker the connection that Django keeps for the worker's thread."""

    _statement_error: BaseException | None = None  # The driver's error for the handler's last failed statement.
    _replaced_settings: tuple[Any, dict[str, Any]] | None = None  # Django's connection, and its original settings.

    @staticmethod
    def prepare_engine(engine: Engine) -> Engine:
        """Return the engine unchanged, because Django opens the connections. `_open` adds the timeouts."""
        return engine

    @property
    def _db(self) -> Any:
        return connections[self.engine.dialect.alias]  # type: ignore[attr-defined]

    def is_outage(self, error: BaseException) -> bool:
        """Return whether the database is unavailable. Also invalidate the connection if it was lost."""
        cause = self._find_driver_error(error)
        if cause and self._connection and self.engine.dialect.is_disconnect(cause, self._db.connection, None):
            self._connection.invalidate(cause)
        return super().is_outage(error)

    def rejects_writes(self, error: BaseException) -> bool:
        cause = self._find_driver_error(error)
        return super().rejects_writes(DBAPIError(None, None, cause) if cause else error)

    def _find_driver_error(self, error: BaseException) -> Any:
        """Return the driver's error for the handler's last failed statement, or the one behind ``error``, or None.

        The statement's error comes first, because the handler may have caught it and raised a different exception.
        """
        cause = self._statement_error or (error.__cause__ if isinstance(error, Error) else None)
        return cause if isinstance(cause, self._db.Database.Error) else None

    def end(self, session: Session) -> None:
        """End the transaction, and return connections to other databases to their pools, for other workers to use."""
        super().end(session)
        self._statement_error = None
        if not self._db.in_atomic_block:
            for other in connections.all(initialized_only=True):
                if other is not self._db and not other.in_atomic_block and getattr(other, "pool", None):
                    other.close()

    def close(self) -> None:
        was_open, db = self._connection is not None, self._db
        super().close()
        if (was_open or self._replaced_settings) and not db.in_atomic_block:
            db.close()
        if self._replaced_settings:
            (db, settings), self._replaced_settings = self._replaced_settings, None
            db.settings_dict = settings

    def _open(self) -> Connection:
        self._use_own_settings()
        # By default, Django does not take SQLite's write lock at BEGIN. A transaction that reads and then writes would
        # fail with "database is locked", without waiting, whenever another connection writes at the same time.
        return super()._open().execution_options(**{BEGIN_OPTION: "IMMEDIATE"})

    def _use_own_settings(self) -> None:
        """Make this thread reconnect with timeouts. Other threads keep the project's settings.

        The connection bypasses Django's pool. That leaves the pool to web requests, and its idle connections would hang
        after a failover.
        """
        db = self._db
        if self.dialect.has_server and not db.in_atomic_block and not self._replaced_settings:
            db.close()
            options = timeout_arguments(self.engine.dialect.driver) | db.settings_dict["OPTIONS"]
            options.pop("pool", None)
            self._replaced_settings = db, db.settings_dict
            db.settings_dict = db.settings_dict | {"OPTIONS": options}

    @contextmanager
    def without_transaction(self) -> Iterator[None]:
        """Clean up this thread's connections before and after the handlers, as Django does around a request."""
        if self._db.in_atomic_block:  # The connection belongs to a TestCase.
            yield
            return
        if self._connection is not None:
            self.close()
        self._use_own_settings()
        reset_queries()
        close_old_connections()
        try:
            yield
        finally:
            for db in connections.all(initialized_only=True):
                if db.in_atomic_block:  # After an interrupt, Django would treat all later blocks as nested in this one.
                    del connections[db.alias]
                    db.close()
                    self.close()
            close_old_connections()

    def _connect(self) -> Connection:
        """Return the worker's connection, after cleaning up old connections as Django does between requests.

        If CONN_MAX_AGE is 0, Django closes its connections after each request. The worker's connection stays open in
        that case, to avoid reconnecting for every event.
        """
        db = self._db
        if not db.in_atomic_block:
            reset_queries()
            for other in connections.all(initialized_only=True):
                if other is not db and not other.in_atomic_block:
                    other.close_if_unusable_or_obsolete()
        if self._connection is not None and not (self._connection.closed or self.lost):
            expired = db.settings_dict["CONN_MAX_AGE"] and time.monotonic() >= (db.close_at or 0)
            replaced_by_django = self._connection.connection.dbapi_connection is not db.connection
            if expired or replaced_by_django or not (db.in_atomic_block or db.get_autocommit()):
                self.close()
        return super()._connect()

    def _configure(self, connection: Connection) -> None:
        super()._configure(connection)
        # Handlers keep the project's isolation level. Ask the server, because the level may be the server's default.
        self.reads_committed = connection.get_isolation_level() == "READ COMMITTED"

    def _prepare_write(self, connection: Connection) -> None:
        # Inside a TestCase, the transaction is only a savepoint, so its level cannot change.
        if not self.reads_committed and len(self._db.atomic_blocks) == 1:
            connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        super()._prepare_write(connection)

    def _call(self, handler: Handler, events: Sequence[HandlerArgument], session: Session | None) -> None:
        if session is None:
            super()._call(handler, events, session)
            return
        db = self._db
        self._statement_error = None
        depth, callback_count = len(db.atomic_blocks), len(db.run_on_commit)
        try:
            with db.execute_wrapper(self._execute_guarded):
                super()._call(handler, events, session)
        finally:
            if db.closed_in_transaction:
                raise HandlerEndedTransactionError(
                    f"The handler {handler.name!r} closed the database connection.",
                    fix="Remove the calls to close() and close_old_connections(). The consumer manages connections.",
                )
        if db.needs_rollback or len(db.atomic_blocks) != depth:
            raise HandlerEndedTransactionError(
                f"The handler {handler.name!r} left its transaction broken, or an atomic() block open.",
                fix="Wrap the statement in its own `with transaction.atomic():`, with try/except outside that block.",
            )
        # Log the errors of on_commit callbacks instead of raising them. A TestCase adds outer atomic blocks, so
        # its depth is above 1. In that case, leave the callbacks unchanged, so that their errors fail the test.
        if depth == 1:
            db.run_on_commit[callback_count:] = [
                (savepoints, partial(_run_on_commit_callback, function, handler.describe_call(events)), False)
                for savepoints, function, _ in db.run_on_commit[callback_count:]
            ]

    def _execute_guarded(self, execute: Callable[..., Any], sql: object, *rest: Any) -> Any:
        """Run a handler's statement, but do not let it end the transaction. If it fails, save the driver's error."""
        try:
            with self.guard.statement(str(sql)):
                return execute(sql, *rest)
        except Error as error:
            self._statement_error = error.__cause__
            raise


def _run_on_commit_callback(function: Callable[[], object], handler_description: str) -> None:
    try:
        function()
    except Exception:  # The event is already committed, and the callbacks of the batch's other events must still run.
        log.exception("an on_commit function of the handler %s failed", handler_description)


class _DjangoRuntime(ConsumerRuntime):
    connection_class = _DjangoConnection
    atomic_by_default = True

    def is_async(self) -> bool:
        """Return False, because Django's transactions are synchronous."""
        return False

    def database_for_probe(self) -> Engine:
        """Return an engine for the readiness probe, which opens its own connections with Django's credentials."""
        return standalone_engine(self._alias())

    def database_for_broker(self) -> Engine:
        """Return the database of the outbox. If there are several, prefer the one that the handlers use."""
        aliases = conf.current().databases
        return standalone_engine(self._alias() if self._alias() in aliases else aliases[0])

    def connect_and_consume(self, on_ready: Callable[[], None]) -> None:
        """Start consuming. Fail inside a transaction, because the handlers' writes would not be committed."""
        db = connections[self._alias()]
        if db.in_atomic_block or not db.settings_dict["AUTOCOMMIT"]:
            raise InvalidConsumerError(
                f"The consumer {self.name!r} would acknowledge events without committing their effects.",
                fix="Run it outside atomic(), with AUTOCOMMIT on. In a TestCase, use events.deliver_to(consumer).",
            )
        super().connect_and_consume(on_ready)

    def _alias(self) -> str:
        return str(self.resolve_database().dialect.alias)  # type: ignore[union-attr]


class Consumer(consume.Consumer):
    """A `pillarbox.Consumer` whose handlers use the Django ORM. Create it in an app's ``consumers.py``.

    Each handler runs inside ``transaction.atomic(using)``, together with the event's inbox record. A handler that
    is registered with ``on(..., atomic=False)`` runs in autocommit mode instead, and at least once.

    Args:
        name: The consumer's name, which identifies its inbox records.
        sources: The topics or queues to read.
        using: A database alias, or a model for the routers to resolve. Defaults to the database of Pillarbox's models.
        broker: The broker to read from. Defaults to ``PILLARBOX["BROKER"]``.
        start_at: Where a new consumer starts in a topic: at the "earliest" stored event (the default), or after the
            "latest" one. RabbitMQ and SQS keep no history, and do not support "latest".
        settings: Concurrency, batching and timeouts. Defaults to ``ConsumerSettings()``.
        failures: How to retry and when to give up. Defaults to ``FailurePolicy()``.
        broker_options: Options for the broker's client.
        schema_registry: The URL of the schema registry. Defaults to ``PILLARBOX["SCHEMA_REGISTRY"]``.

    Raises:
        ConfigError: The ``PILLARBOX`` setting is invalid (PB-001).
        InvalidConsumerError: An argument is invalid (PB-041).

    Example:
        In ``shop/consumers.py``:

            stock = Consumer("stock", sources=["orders"])

            @stock.on(OrderPlaced)
            def reserve(event: Received[OrderPlaced]) -> None:
                Reservation.objects.create(order_id=event.payload.order_id)
    """

    _runtime_class = _DjangoRuntime

    def __init__(
        self,
        name: str,
        *,
        sources: Sequence[str],
        using: conf.Using = None,
        broker: str | Broker | None = None,
        start_at: StartAt = "earliest",
        settings: ConsumerSettings | None = None,
        failures: FailurePolicy | None = None,
        broker_options: Mapping[str, Any] | None = None,
        schema_registry: str | None = None,
    ) -> None:
        self.using = using
        super().__init__(
            name,
            database=lambda: atomic_engine(conf.resolve_alias(using)),
            broker=broker or import_consumer_broker(conf.current().broker),
            sources=sources,
            start_at=start_at,
            settings=settings,
            failures=failures,
            broker_options=broker_options,
            schema_registry=schema_registry or conf.current().values["SCHEMA_REGISTRY"],
        )

    def _register(
        self, event_type: type | str, local_names: Mapping[str, Any], *, batched: bool, atomic: bool | None
    ) -> Callable[[H], H]:
        register: Callable[[H], H] = super()._register(event_type, local_names, batched=batched, atomic=atomic)

        def validate_and_register(function: H) -> H:
            if inspect.iscoroutinefunction(function):
                raise InvalidHandlerError(
                    f"The handler {function.__qualname__!r} is async, but Django's transactions are synchronous.",
                    fix="Write `def`, and call async code through async_to_sync.",
                )
            type_name, is_atomic = event_type_name(event_type), atomic is not False
            if any(other.atomic != is_atomic for other in self._runtime.handlers.for_type(type_name)):
                raise InvalidHandlerError(
                    f"Only some handlers of {type_name!r} have atomic=False. They share Django's connection, so all of"
                    " them would run in one transaction, and would be repeated whenever one of them fails.",
                    fix="Register the handlers that have atomic=False on a second consumer.",
                )
            return register(function)

        return validate_and_register


def discover(on_import_error: Callable[[ObjectImportError], None] | None = None) -> dict[str, consume.Consumer]:
    """Return the consumers in the ``consumers.py`` of all apps, by name.

    Args:
        on_import_error: Called for each module that cannot be imported. By default the error is raised, because a
            consumer must not run with some of its handlers missing.

    Raises:
        InvalidConsumerError: Two consumers have the same name (PB-041).
        ObjectImportError: A module that may define consumers or handlers cannot be imported (PB-051).
    """
    consumers: dict[str, tuple[consume.Consumer, str]] = {}
    for app in apps.get_app_configs():
        if not module_has_submodule(app.module, "consumers"):
            continue
        try:
            values = import_module_attributes(f"{app.name}.consumers")
        except ObjectImportError as error:
            if on_import_error is None:
                raise
            on_import_error(error)
            continue
        for value in values:
            if issubclass(type(value), consume.Consumer):  # isinstance would evaluate lazy objects
                first_consumer, first_app = consumers.setdefault(value.name, (value, app.name))
                if first_consumer is not value:
                    raise InvalidConsumerError(
                        f"{first_app} and {app.name} each have a consumer {value.name!r}. They would share one inbox, "
                        "so each would skip the events that the other has processed.",
                        fix="Rename one, or import the first and add the handlers to it.",
                    )
    return {name: consumer for name, (consumer, _) in consumers.items()}


def import_module_attributes(module: str) -> list[Any]:
    """Import the module and return its attributes' values, or an empty list if its import error can be ignored."""
    try:
        return list(vars(import_module(module)).values())
    except PillarboxError:
        raise
    except Exception as error:
        if _is_unrelated_import_error(error):
            log.info("skipped %s, which does not use Pillarbox: %s", module, error)
            return []
        frame = traceback.extract_tb(error.__traceback__)[-1]
        raise ObjectImportError(
            f"{module} cannot be imported: {type(error).__name__}: {error} ({frame.filename}, line {frame.lineno}).",
            fix="Fix that error. If the module does not use Pillarbox, name the consumer in full: "
            "`manage.py pillarbox consume shop.consumers:stock`.",
        ) from error


def _is_unrelated_import_error(error: Exception) -> bool:
    """Return True if the import error can be ignored: a package is missing, and the module does not use Pillarbox.

    Django Channels also uses the name ``consumers.py``, and reusable apps ship one without requiring Channels.
    """
    if not isinstance(error, ModuleNotFoundError) or not error.name or find_spec(error.name.partition(".")[0]):
        return False
    files = [Path(frame.filename) for frame in traceback.extract_tb(error.__traceback__) if frame.name == "<module>"]
    return all(file.is_file() and not _USES_PILLARBOX.search(file.read_bytes()) for file in files)
