"""One round through the checks."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Final

from pillarbox.config import Config
from pillarbox.db.engines import Timeouts
from pillarbox.db.errors import mask_database_url
from pillarbox.doctor.check import Check
from pillarbox.doctor.checks import CHECKS
from pillarbox.doctor.database import Database
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.options import Options
from pillarbox.doctor.patience import ANSWER_SECONDS, Patience
from pillarbox.doctor.report import Report, Result, Skipped
from pillarbox.errors import ConfigError
from pillarbox.masking import mask_whole_url
from pillarbox.relay_factory import open_engine

_TIMEOUTS: Final = Timeouts(connect=ANSWER_SECONDS, statement=ANSWER_SECONDS, lock=1)


def examine(config: Config, options: Options | None = None) -> Report:
    """Run the checks on the outbox and the broker of ``config``. It only reads, over connections of its own.

    A server that is away, slow or refuses makes checks "not visible". Raises only what is wrong with the arguments:
    ConfigError (PB-001), InvalidUrlError (PB-002), MissingDependencyError (PB-003).

    >>> from pillarbox import install, sqlite_engine
    >>> done = install(sqlite_engine("sqlite:///shop.db"))
    >>> report = examine(Config(database="sqlite:///shop.db"), Options(only=["S0-7"]))
    >>> [(one.name, str(one.verdict)) for one in report.results]
    [('stable-id', 'pass')]
    """
    options, began = options or Options(), time.monotonic()
    checks, patience = _chosen(options.only), Patience(options.deadline)
    of_inbox = config.model_copy(update={"database": options.inbox or config.database})
    with ExitStack() as opened:
        outbox, inbox = (
            opened.enter_context(open_engine(one, pool_size=1, timeouts=_TIMEOUTS)) for one in (config, of_inbox)
        )
        databases = Database(outbox, "outbox", patience), Database(inbox, "inbox", patience)
        installation = Installation(config, options, *databases, patience)
        found = [one.run(installation) for one in checks]
    return Report(
        database=mask_database_url(outbox.url),
        broker=config.broker and mask_whole_url(config.broker),
        results=tuple(one for one in found if isinstance(one, Result)),
        skipped=tuple(one for one in found if isinstance(one, Skipped)),
        unanswered=tuple(patience.unanswered.values()),
        seconds=round(time.monotonic() - began, 3),
    )


def _chosen(only: Sequence[str]) -> list[Check]:
    names = {one: {one.name, *map(str.lower, one.points)} for one in CHECKS}
    wanted = {one.lower() for one in only}
    if unknown := sorted(wanted.difference(*names.values())):
        fix = f"Name a point, like S0-7, or one of: {', '.join(one.name for one in CHECKS)}."
        raise ConfigError(f"There is no check {unknown[0][:80]!r}.", fix=fix)
    return [one for one in CHECKS if not wanted or wanted & names[one]]
