"""A prefix before every name of an outbox: `shop_outbox_event` and `billing_outbox_event`, side by side in one schema.

All statements of this package say ``outbox_event``. The prefix is put in where a statement leaves for the driver, in
one place: by a listener on engines that serve one outbox alone (:func:`prefixed`), by the executor of ``add`` on the
caller's own connection (:mod:`.write`). Without a prefix neither does anything.

The inbox has no prefix: its rows are told apart by the consumer's name.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, Final

from sqlalchemy import Connection, Dialect, Engine, event

from pillarbox.errors import ConfigError, InvalidTablePrefixError

MAX_PREFIX_LENGTH: Final = 32
"""PostgreSQL cuts names at 63 bytes, and the longest that it makes of ours, `outbox_archive_delivery_pkey`, has 28."""

NAMES: Final = frozenset(
    {
        # Tables and the view.
        *("outbox_event", "outbox_ready", "outbox_parked", "outbox_partition", "outbox_hold", "outbox_relay"),
        *("outbox_receipt", "outbox_replay", "outbox_meta", "outbox_status", "outbox_alembic"),
        *("outbox_archive", "outbox_archive_delivery", "outbox_stats", "outbox_attempt", "outbox_incident"),
        *("outbox_log", "outbox_range"),
        # Indexes and constraints: on PostgreSQL and SQLite, and those of checks on MySQL, names of the whole schema.
        *("outbox_event_event_id", "outbox_ready_partition", "outbox_parked_due", "outbox_parked_state"),
        *("outbox_hold_mode", "outbox_replay_event", "outbox_alembic_pkc", "outbox_incident_kind"),
    }
)
"""Everything that a prefix goes before. A column or an alias must not be called like one of them."""

OPTION: Final = "pillarbox_naming"
"""Execution option of an engine whose statements are translated."""

_PREFIX: Final = re.compile(r"[a-z][a-z0-9_]*")
_SCHEMA: Final = re.compile(r"[\w$-]+")
# It begins with a fixed text, for which the expression engine has a quick search; what comes before is looked at after.
_NAME: Final = re.compile(
    rf"outbox_(?<!\woutbox_)(?:{'|'.join(sorted(name.removeprefix('outbox_') for name in NAMES))})(?!\w)"
)
_KEPT: Final = 4_096
"""Longer statements are made anew each time (lists of ids): to translate them is cheap beside running them."""


class Naming:
    """One outbox's way to say the names: ``naming(sql)`` for a statement, ``naming.name(…)`` for a name alone.

    ``schema`` is where the application's connections find the tables, whatever their search_path says (on MySQL and
    MariaDB: a database); :meth:`on` a dialect puts it in. Raises InvalidTablePrefixError (PB-033) unless the prefix is a-z, 0-9
    and _, begins with a letter, and leaves room; ConfigError (PB-001) for what can be no schema.

    >>> Naming("shop_")("SELECT MAX(id) FROM outbox_event")
    'SELECT MAX(id) FROM shop_outbox_event'
    """

    __slots__ = ("front", "prefix", "schema")

    def __init__(self, prefix: str = "", schema: str = "") -> None:
        self.prefix = self.front = check_prefix(prefix)
        self.schema = schema
        if schema and not _SCHEMA.fullmatch(schema):
            raise ConfigError(f"{schema!r} is no name of a schema.", fix="Pass the name alone, without quotes.")

    def __call__(self, sql: str) -> str:
        if not self.front:
            return sql
        return _kept(sql, self.front) if len(sql) <= _KEPT else add_prefix(sql, self.front)

    def on(self, dialect: Dialect) -> Naming:
        """The same with the schema before every name, for statements that name nothing but tables."""
        if not self.schema:
            return self
        found = Naming(self.prefix, self.schema)
        found.front = f"{dialect.identifier_preparer.quote_identifier(self.schema)}.{self.prefix}"
        return found

    def name(self, name: str) -> str:
        """One of :data:`NAMES` as the database knows it; others, of the inbox, as they are."""
        return self.prefix + name if name in NAMES else name

    def ours(self, name: str) -> str:
        """The other way round."""
        return name.removeprefix(self.prefix)

    def number(self, base: int) -> int:
        """``base``, the number of an advisory lock, for this outbox alone (64 bits, signed)."""
        if not self.prefix:
            return base
        return int.from_bytes(hashlib.sha256(f"{base} {self.prefix}".encode()).digest()[:8], signed=True)

    def mysql_lock(self, kind: str) -> str:
        """SQL for the name of a user lock. Such names are server-wide and have at most 64 characters, hence a hash of
        the database's name (MySQL 9.7 has no MD5)."""
        place = f"CONCAT(DATABASE(), '/{self.prefix}')" if self.prefix else "DATABASE()"
        return f"CONCAT('{kind}', LEFT(SHA2({place}, 256), 40))"


def check_prefix(prefix: str) -> str:
    """The prefix itself, or InvalidTablePrefixError (PB-033)."""
    if prefix and not (_PREFIX.fullmatch(prefix) and len(prefix) <= MAX_PREFIX_LENGTH):
        raise InvalidTablePrefixError(f"{prefix[:80]!r} is no table prefix.")
    return prefix


PLAIN: Final = Naming()
"""Without a prefix."""


def with_table_prefix(engine: Engine, prefix: str) -> Engine:
    """The engine as an outbox with this prefix needs it: a copy on the same pool, whose statements are translated.

    Raises InvalidTablePrefixError (PB-033), also for a copy that has another prefix already.
    """
    naming, had = Naming(prefix), naming_of(engine)
    if had.prefix == naming.prefix or not naming.prefix:
        return engine
    if had.prefix:
        raise InvalidTablePrefixError(
            f"The engine is for the prefix {had.prefix!r}, not {prefix!r}.", fix="Make another engine."
        )
    copy = engine.execution_options()
    dedicate(copy, prefix)
    return copy


def dedicate(engine: Engine, prefix: str) -> None:
    """Let the engine itself serve the outbox with this prefix, and no other: a little cheaper for each statement than a
    copy, whose events SQLAlchemy joins from two. Raises InvalidTablePrefixError (PB-033)."""
    naming = Naming(prefix)
    if not prefix:
        return
    engine.update_execution_options(**{OPTION: naming})
    event.listen(engine, "before_cursor_execute", _translator(naming), retval=True)


@contextmanager
def speaking(connection: Connection, naming: Naming) -> Iterator[None]:
    """Let a connection of the application's serve the outbox with this naming, for a while."""
    before = naming_of(connection)
    if before.prefix == naming.prefix:
        yield
        return
    translate = _translator(naming)
    connection.execution_options(**{OPTION: naming})
    event.listen(connection, "before_cursor_execute", translate, retval=True)
    try:
        yield
    finally:
        event.remove(connection, "before_cursor_execute", translate)
        connection.execution_options(**{OPTION: before})


def _translator(naming: Naming) -> Callable[..., tuple[str, Any]]:
    def translate(
        _connection: Any, _cursor: Any, sql: str, parameters: Any, _context: Any, _many: bool
    ) -> tuple[str, Any]:
        return naming(sql), parameters

    return translate


def naming_of(source: Connection | Engine) -> Naming:
    """How the engine, or the connection's engine, says the names."""
    found: Naming = source.get_execution_options().get(OPTION, PLAIN)
    return found


@lru_cache(maxsize=1_024)
def _kept(sql: str, front: str) -> str:
    return add_prefix(sql, front)


def add_prefix(sql: str, front: str) -> str:
    """The statement with ``front`` before each of :data:`NAMES`."""
    return _NAME.sub(rf"{front}\g<0>", sql) if "outbox_" in sql else sql
