"""Tell an application's own events from those of other services, by looking them up in its outbox."""

from __future__ import annotations

import time
from functools import partial

from sqlalchemy import Connection, inspect
from sqlalchemy.exc import DBAPIError

from pillarbox.core.consumer.handling.inbox_connection import InboxConnection
from pillarbox.core.consumer.handling.own_schema import restore_schema
from pillarbox.db.errors import translate_error
from pillarbox.db.naming import Naming, strip_prefix
from pillarbox.db.raw_sql import execute
from pillarbox.errors import AccessDeniedError
from pillarbox.events.ids import read_creation_time
from pillarbox.events.limits import DEFAULT_RETENTION
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")


class OwnOutbox:
    """The application's outbox in the consumer's database.

    Args:
        prefix: The table prefix. If it is unknown (None), every outbox in the database counts.
        is_expected: The settings show that the application has an outbox. If the consumer sees none, the outbox is in
            another database, or MySQL hides it from this user.
        is_incomplete: Some of the application's recent events may be pruned, or in another outbox.
        keep: The seconds after which the outbox may prune an event that the broker still has.

    Attributes:
        tables: The event tables that have been found.
    """

    def __init__(
        self,
        prefix: str | None = None,
        *,
        is_expected: bool = False,
        is_incomplete: bool = False,
        keep: float = DEFAULT_RETENTION,
    ) -> None:
        self.tables: list[str] = []
        self._table = None if prefix is None else Naming(prefix).name("pillarbox_event")
        self._is_expected = is_expected
        self._is_incomplete = is_incomplete
        self._keep = keep

    def may_contain(self, event_id: str, inbox: InboxConnection) -> bool:
        """Return False if the event comes from another service."""
        if not (event_id.isascii() and event_id.isprintable()):
            return False
        try:
            return inbox.read(partial(self._look_up, event_id=event_id))
        except DBAPIError as error:
            if not isinstance(denied := translate_error(error, inbox.engine.url), AccessDeniedError):
                raise
            _log.warning(
                "a consumer needs SELECT on pillarbox_event to drop other services' events: %s", denied.message
            )
            return True

    def _look_up(self, connection: Connection, event_id: str) -> bool:
        restore_schema(connection)
        # The next release may create the outbox while this process runs, so an empty result is not reused.
        tables = self.tables = self.tables or self._find_tables(connection)
        if not tables:
            return self._is_expected
        created_at = read_creation_time(event_id)
        if self._is_incomplete or (created_at is not None and time.time() - created_at >= self._keep):
            return True
        queries = (f"SELECT 1 FROM {table} WHERE event_id = ?" for table in tables)
        return any(execute(connection, sql, event_id).first() for sql in queries)

    def _find_tables(self, connection: Connection) -> list[str]:
        names = [name for name in inspect(connection).get_table_names() if strip_prefix(name) == "pillarbox_event"]
        return [name for name in names if self._table in (None, name)]
