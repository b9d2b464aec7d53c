"""The last run of the fault lab."""

from __future__ import annotations

import time
from typing import Final

from pillarbox.doctor.check import NotVisible, Seen, check, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.i18n import gettext
from pillarbox.wording import age, counted

_OLD: Final = 90 * 86_400
_RUN: Final = "pillarbox lab run --database URL --broker URL --out DIR && pillarbox doctor --lab-report DIR"


@check(
    "S0-4",
    title=gettext("Faults were tried at the real COMMIT"),
    why=gettext("A test that fails after the INSERT, and not around the COMMIT, misses the gap that loses events."),
)
def fault_tests(at: Installation) -> Seen:
    if at.options.lab_report is None:
        raise NotVisible("no report of the lab is given", _RUN)
    from pillarbox_lab.results import load_run

    run = load_run(at.options.lab_report)
    ran, ago = sum(cell.ran for cell in run.cells), max(0.0, time.time() - run.facts.started)
    for cell in [cell for cell in run.cells if cell.surprises or cell.trouble][:5]:
        yield warned(f"{cell.key}: {cell.trouble or 'the outcome was a surprise'}", cell.command or _RUN)
    text = f"the lab ran {counted(ran, 'cell')} {age(ago)} ago{'' if run.complete else ' and was interrupted'}"
    yield passed(text) if ran and run.complete and ago < _OLD else warned(text, _RUN)
