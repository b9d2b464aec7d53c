"""Notice that rows may have changed without a marker, for example while a trigger was disabled."""

from __future__ import annotations

from typing import Final

from pillarbox.core.rows.publication import Publication
from pillarbox.core.rows.sql.tables import Tables
from pillarbox.db.dialects import MYSQL, dialect_of
from pillarbox.db.markers import Priority

_SAMPLE_SIZE: Final = 1_000


class GapDetector:
    """Requests a check of one publication after a gap."""

    def __init__(self, publication: Publication) -> None:
        self._publication = publication
        self._after: str | None = None

    def examine(self, tables: Tables, state: set[str]) -> None:
        """Compare the result of `require_triggers` with the stored one. This needs the publication's lock."""
        stored = tables.read_trigger_state()
        if stored != state:
            tables.write_trigger_state(state)

        if stored is None or not stored <= state or self._has_lost_rows(tables):
            tables.request_check()

    def _has_lost_rows(self, tables: Tables) -> bool:
        """Look up the next published keys. On MySQL, a table may have been truncated and filled again."""
        can_truncate_unseen = dialect_of(tables.connection) is MYSQL and self._publication.declaration.triggers
        if not can_truncate_unseen or tables.find_priorities([Priority.CHECK, Priority.REQUEST]):
            return False

        parse = self._publication.parse_key
        page = tables.read_keys(self._after, _SAMPLE_SIZE)
        keys = [parse(text) for text in page]
        missing = set(keys).difference(self._publication.find_keys(tables.connection, keys) if keys else ())

        marked = tables.read_marked_keys(_SAMPLE_SIZE) if missing else []  # An ordinary deletion has a marker by now.
        if len(marked) == _SAMPLE_SIZE:
            return False

        self._after = page[-1] if len(page) == _SAMPLE_SIZE else None
        return bool(missing.difference(parse(key) for key in marked if key is not None))
