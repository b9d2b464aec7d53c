"""MySQL and MariaDB: row ids come from one counter."""

from __future__ import annotations

from typing import Final

from sqlalchemy import Connection

from pillarbox.db.inspection import check_id_allocation
from pillarbox.doctor.check import DoesNotApply, Seen, check, failed, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import settings
from pillarbox.errors import UnorderedIdsError
from pillarbox.i18n import gettext

_STEP: Final = "auto_increment_increment"


@check(
    "X-4",
    title=gettext("Row ids come from one server"),
    why=gettext("A step above 1 is the sign of several primaries, whose ids say nothing about the order of events."),
)
def auto_increment(at: Installation) -> Seen:
    if at.outbox.kind != "mysql":
        raise DoesNotApply("only for MySQL and MariaDB")
    step = at.outbox.ask(settings.variables, _STEP)[_STEP]
    fix = f"{at.outbox.setting(_STEP, 1)} -- only once all write to one primary"
    yield passed(f"{_STEP} = 1") if step == "1" else warned(f"{_STEP} = {step}", fix)
    if error := at.outbox.read(_find_block_allocation):
        yield failed(error.message, error.how_to_fix)


def _find_block_allocation(connection: Connection) -> UnorderedIdsError | None:
    try:
        check_id_allocation(connection)
    except UnorderedIdsError as error:
        return error
    return None
