"""The caller's ``atomic`` block, or the reason why nothing may be written."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, Final

from django.db import Error, connections, transaction
from django.db.transaction import TransactionManagementError
from sqlalchemy import URL, Connection, DateTime, Engine, NullPool, event
from sqlalchemy.dialects.sqlite import DATETIME
from sqlalchemy.exc import DBAPIError

from pillarbox.django import conf
from pillarbox.django.engines import url_of
from pillarbox.errors import EngineMismatchError, NoTransactionError, SessionClosedError, TransactionAbortedError


class OutsideAtomicError(NoTransactionError, TransactionManagementError):
    """There is no ``atomic`` block on this database."""


class BrokenAtomicError(TransactionAbortedError, TransactionManagementError):
    """The ``atomic`` block is going to be rolled back."""


def in_atomic(using: conf.Using, call: str) -> Any:
    """Django's connection. Raises PB-001, PB-020, PB-021, PB-022 or PB-029, which name ``call``."""
    conf.current()  # reports wrong settings first
    django = connections[conf.resolve_alias(using)]
    if not is_atomic(django):
        raise _outside(django, call)
    # Any open transaction may hold the business write, also on a database without an outbox. Statements cannot tell:
    # the write may come after this call, or be hidden in a SELECT that calls a function.
    if using is None and len(several := _find_atomic_aliases()) > 1:
        raise EngineMismatchError(
            f"{call} is inside transactions on {' and '.join(several)}, which commit apart.",
            fix="Say which one has the rows: using=order, or using=its alias.",
        )
    if django.closed_in_transaction:
        raise SessionClosedError(
            f"The connection to {django.alias!r} was closed inside atomic().", fix="Close it after the block."
        )
    if django.needs_rollback:
        raise BrokenAtomicError(
            f"{call} is inside an atomic() block that an earlier error has broken; it will be rolled back.",
            fix="Catch database errors around an inner transaction.atomic(), not inside it.",
        )
    return django


def is_atomic(django: Any) -> bool:
    """The block around a TestCase does not count, as for ``durable=True``: production will not have it."""
    return bool(django.atomic_blocks) and not django.atomic_blocks[-1]._from_testcase


def _find_atomic_aliases() -> list[str]:
    return [django.alias for django in connections.all(initialized_only=True) if is_atomic(django)]


def _outside(django: Any, call: str) -> OutsideAtomicError:
    fix = "Put it and the writes into one `with transaction.atomic():` (in async code, within sync_to_async)."
    if others := _find_atomic_aliases():
        fix = f"The open transaction is on {others[0]!r}: if the rows are there, pass using={others[0]!r}."
    tested = " (that of the TestCase does not count)" if django.in_atomic_block else ""
    return OutsideAtomicError(
        f"{call} is outside transaction.atomic() on {django.alias!r}{tested}: it would commit apart from your rows.",
        fix=fix,
    )


# JOINED Our SQL on Django's own connection. Django stays its owner: a transaction of ours is an ``atomic`` block.
# JOINED
# JOINED The store speaks SQLAlchemy Core. Here it gets an engine whose connection is that of Django in the same thread,
# and JOINED whose begin, commit and rollback enter and leave ``transaction.atomic``. So the ORM shares the transaction,
# JOINED ``on_commit`` works, and within a ``TestCase`` it is a savepoint.
_BLOCK: Final = "pillarbox.atomic"


def atomic_engine(alias: str) -> Engine:
    """An engine each of whose transactions is an ``atomic`` block."""
    return _engine(alias, url_of(alias), _Atomic)


@contextmanager
def joined(alias: str) -> Iterator[Connection]:
    """Django's connection as it is, within its transaction if it has one; errors are Django's."""
    try:
        with _engine(alias, url_of(alias), _Joined).connect() as connection:
            yield connection
    except DBAPIError as error:
        with connections[alias].wrap_database_errors:
            raise error.orig or error from None


class _Joined:
    """Mixed into a dialect: it neither ends transactions, nor changes or closes the connection."""

    alias: str

    def _nothing(self, *_: Any) -> None: ...

    do_begin = do_commit = do_rollback = do_close = do_terminate = _nothing
    set_isolation_level = reset_isolation_level = _nothing


class _Atomic(_Joined):
    def do_begin(self, pooled: Any) -> None:
        block, outermost = transaction.atomic(self.alias), not connections[self.alias].in_atomic_block
        with _drivers_errors():
            block.__enter__()
        pooled.info[_BLOCK] = block, outermost

    def do_commit(self, pooled: Any) -> None:
        with _drivers_errors():
            _leave(pooled.info, None)

    def do_rollback(self, pooled: Any) -> None:
        with _drivers_errors():
            _leave(pooled.info, Exception)


def _leave(info: dict[str, Any], failure: type[Exception] | None) -> None:
    block, outermost = info.pop(_BLOCK, (None, False))
    if block is None:
        return
    try:
        block.__exit__(failure, None, None)
    finally:
        if outermost and connections[block.using].in_atomic_block:
            # An inner block was never left, as after an interrupt. No later block would ever commit.
            abandoned = connections[block.using]
            del connections[block.using]
            abandoned.close()


@contextmanager
def _drivers_errors() -> Iterator[None]:
    """SQLAlchemy tells an outage from a mistake by the driver's own error, which Django has wrapped."""
    try:
        yield
    except Error as error:
        raise error.__cause__ or error from None


class _Parsed(DATETIME):
    """On SQLite, Django's connections have made a datetime of the text already."""

    def result_processor(self, *_: Any) -> None:
        return None


@cache
def _engine(alias: str, url: URL, mixin: type[_Joined]) -> Engine:
    base: Any = url.get_dialect()
    own = {"alias": alias, "supports_statement_cache": True}
    if base.name == "sqlite":
        own["colspecs"] = base.colspecs | {DateTime: _Parsed}
    options = {"use_native_hstore": False} if base.name == "postgresql" else {}
    dialect = type(base.__name__, (mixin, base), own)(dbapi=base.import_dbapi(), **options)
    first = threading.Lock()
    known = threading.Event()

    def connect() -> Any:
        django = connections[alias]
        with _drivers_errors():
            if django.connection is not None and not django.in_atomic_block and not django.is_usable():
                django.close()
            django.cursor().close()  # connects, and is where backends for tenants set the search_path
        return django.connection

    engine = Engine(NullPool(connect, dialect=dialect), dialect, url, hide_parameters=True)

    @event.listens_for(engine, "engine_connect")
    def ask_the_server(connection: Connection) -> None:
        with first:
            if not known.is_set():
                with connection.begin():
                    dialect.initialize(connection)
                known.set()

    @event.listens_for(engine, "invalidate")
    def leave(_driver: object, record: Any, _error: object) -> None:
        if _BLOCK in record.info:
            connections[alias].close()
            _leave(record.info, Exception)

    return engine
