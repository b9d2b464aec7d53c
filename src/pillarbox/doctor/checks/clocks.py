"""The database's clock against this machine's, and against the writers'."""

from __future__ import annotations

import time
from typing import Final

from sqlalchemy import Connection

from pillarbox.doctor.check import Seen, check, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import rows, settings
from pillarbox.i18n import gettext
from pillarbox.wording import age

_APART: Final = 1.0  # seconds
_FIX: Final = "timedatectl set-ntp true  # on each machine"


@check(
    "X-5",
    title=gettext("The clocks agree"),
    why=gettext("Scheduled events go by the database's clock, and Kafka refuses records from the future."),
)
def clocks(at: Installation) -> Seen:
    ahead, doubt = at.outbox.ask(_compared)
    side = "ahead of" if ahead > 0 else "behind"
    text = f"the database is {abs(ahead):.3f} s {side} this machine, give or take {doubt:.3f}"
    yield passed(text) if abs(ahead) - doubt < _APART else warned(text, _FIX)
    if (writers := at.outbox.read(rows.writers_ahead) or 0.0) > _APART:
        yield warned(f"a writer is ahead: one of the newest events occurred {age(writers)} after it was recorded", _FIX)


def _compared(connection: Connection) -> tuple[float, float]:
    before, there, after = time.time(), settings.now(connection).timestamp(), time.time()
    return there - (before + after) / 2, (after - before) / 2
