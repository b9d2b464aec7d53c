"""Build the events of published rows during a test, in which no relay runs."""

from __future__ import annotations

from collections.abc import Iterable

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from pillarbox.core.rows.builder import Builder
from pillarbox.core.rows.mapped import declared_models
from pillarbox.core.rows.sql.tables import Tables
from pillarbox.db.application.borrowing import is_borrowing
from pillarbox.db.application.transaction_state import is_autocommit
from pillarbox.db.inspection import has_table
from pillarbox.db.markers import Priority
from pillarbox.errors import UnpublishableWriteError
from pillarbox.support.process.background_work import is_background_work
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.testing")


def build_events(builders: Iterable[Builder]) -> None:
    """Build every marker. Raise PB-038 for a row that fails, because no operator would see its error."""
    for builder in builders:
        builder.build_all([priority for priority in Priority if priority is not Priority.FAILED])
        if builder.last_failure is not None:
            key, error = builder.last_failure
            raise UnpublishableWriteError(f"The event of {builder.name} {key} cannot be built: {error}") from error


def build_before_commit(connection: Connection) -> None:
    """Build in a SQLAlchemy transaction that is about to commit. With an async driver, nothing can run any later."""
    if is_background_work() or is_borrowing(connection.engine):
        return

    for models in reversed(list(declared_models.values())):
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
