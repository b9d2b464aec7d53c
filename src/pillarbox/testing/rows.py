"""Build the events of published rows during a test, in which no relay runs."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from pillarbox.core.rows.builder import Builder
from pillarbox.core.rows.installation import find_missing_triggers
from pillarbox.core.rows.mapped import MappedModels, declared_models
from pillarbox.core.rows.sql.tables import Tables
from pillarbox.db.application.borrowing import is_borrowing
from pillarbox.db.application.transaction_state import is_autocommit
from pillarbox.db.inspection import has_table
from pillarbox.db.markers import Priority
from pillarbox.db.migrations.triggers import triggers_on
from pillarbox.errors import PillarboxError, UnpublishableWriteError
from pillarbox.support.process.background_work import is_background_work
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.testing")
_INSTALL_TRIGGERS: Final = "After creating the tables, call box.install(), or run `migrate` in Django."


def build_events(builders: Iterable[Builder]) -> None:
    """Build every marker. Raise PB-038 for a row that fails, because no operator would see its error."""
    for builder in builders:
        builder.build_all([priority for priority in Priority if priority is not Priority.FAILED])
        if builder.last_failure is not None:
            key, error = builder.last_failure
            raise UnpublishableWriteError(f"The event of {builder.name} {key} cannot be built: {error}") from error


def report_missing_triggers(builders: Iterable[Builder], connection: Connection) -> list[str]:
    """Log and return a sentence for each model that has no triggers, so that a test cannot see its changes."""
    sentences = []
    for builder in builders:
        has_none = not triggers_on(connection, builder.database.naming).list_names(builder.name)
        if has_none and (error := find_missing_triggers(builder, connection)):
            sentences.append(f"{error.message} {_INSTALL_TRIGGERS}")
            _log.warning("%s", sentences[-1])
    return sentences


def report_missing_mapped_triggers(connection: Connection) -> list[str]:
    sentences = []
    for models in _list_applications(connection):
        try:
            sentences += report_missing_triggers(models.create_builders(connection), connection)
        except (DBAPIError, PillarboxError) as error:  # The code under test must get its own error.
            _log.debug("the triggers of published rows are not checked: %s", error)
    return sentences


def build_before_commit(connection: Connection) -> None:
    """Build in a SQLAlchemy transaction that is about to commit. With an async driver, nothing can run any later."""
    for models in _list_applications(connection):
        naming = models.naming
        try:
            if not has_table(connection, "pillarbox_marker", naming):
                continue
            waiting = [each for each in models.declarations if Tables(connection, naming, each).find_priorities()]
        except DBAPIError as error:  # The transaction has failed, and the code under test must get its own error.
            _log.warning("the events of published rows are not built: %s", error.orig)
            return

        if waiting and not is_autocommit(connection):
            build_events(builder for builder in models.create_builders(connection) if builder.name in waiting)


def _list_applications(connection: Connection) -> list[MappedModels]:
    is_own_work = is_background_work() or is_borrowing(connection.engine)
    return [] if is_own_work else list(declared_models.values())[::-1]
