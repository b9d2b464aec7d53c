"""Strategy S7: RocketMQ's transactional messages.

The broker stores a *half message*, which consumers cannot see until the application commits it. If no decision
arrives, the broker asks the application whether the database transaction committed. That request is a *check-back*.

`reach` marks a named step at which the lab can inject a fault. `plans` gives the fault and the expected outcome for
each failure window, by the IDs in `pillarbox_lab.windows`. If a plan names no outcome, the fault should do no harm.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from sqlalchemy import exists, insert, select
from sqlalchemy.orm import Session

from pillarbox.support.faultpoints import reach
from pillarbox.support.text.i18n import gettext
from pillarbox_lab.alarms import Alarm, lab_alarm
from pillarbox_lab.model import CommitFails, Fail, FaultResult, Freeze, Kill, LoseResponse
from pillarbox_lab.plans import planned
from pillarbox_lab.processes.child import event_context
from pillarbox_lab.strategies.strategy import NO_RELAY, Application, Strategy

MAX_REQUEST_SECONDS: Final = 10.0
"""The assumed maximum duration of a request, in seconds.

A check-back looks for the row that the request inserts. It cannot tell a rolled-back row from one that is not committed
yet, so it rolls back the message if the row is still missing after this time. A slower request can lose its message.
"""


def _send_half_message(app: Application, alarm: Alarm) -> None:
    """Send a half message, commit the database transaction, and then commit the message."""
    rocketmq: Any = app.sender
    reach("s7.begun")
    app.send(alarm)
    with Session(app.engine) as session:
        try:
            session.execute(insert(lab_alarm).values(alarm.row))
            reach("s7.inserted")
        except Exception:
            rocketmq.abort()
            raise
        session.commit()  # Outside the `try`: a commit that raises may have succeeded. The check-back decides.

    reach("s7.database-committed")
    rocketmq.commit()
    reach("s7.committed")


def _check_back(app: Application, event_id: str, age: float) -> bool | None:
    """Return True to commit the message, False to roll it back, or None to be asked again."""
    with event_context(event_id):
        reach("s7.asked")
    # Ask the database, because the process that sent the half message may have crashed.
    with app.engine.connect() as connection:
        if connection.scalar(select(exists().where(lab_alarm.c.event_id == event_id))):
            return True
    return False if age > MAX_REQUEST_SECONDS else None


_planned_with_check_back: Final = partial(planned, possible=frozenset({FaultResult.DUPLICATE}))
"""Like `planned`, but the test may also produce duplicates.

The broker repeats a check-back if the answer is slow, and it delivers the message once for each "commit" answer.
"""

HALF_MESSAGE: Final = Strategy(
    id="S7",
    name=gettext("RocketMQ half message"),
    summary=gettext("Send a half message, INSERT, COMMIT, commit the message; check-backs query the database."),
    program=_send_half_message,
    check_back=_check_back,
    transactional=True,
    required_broker="rocketmq",
    plans={
        "W1": planned(
            Fail("s7.inserted"), why=gettext("The half message is rolled back with the row, so no consumer sees it.")
        ),
        "W2": _planned_with_check_back(
            Kill("s7.database-committed"),
            why=gettext("The broker checks back with the next process, which finds the row and commits the message."),
        ),
        "W3": planned(
            LoseResponse("s7.begun", "broker"),
            FaultResult.DUPLICATE,
            why=gettext("The client resends the half message and commits the copy; a check-back commits the original."),
        ),
        "W3r": NO_RELAY,
        "B1": planned(
            Kill("s7.inserted"), why=gettext("No check-back finds a row, so the half message is never committed.")
        ),
        "B2": _planned_with_check_back(
            LoseResponse("s7.inserted", "database"),
            why=gettext(
                "The application leaves the half message unresolved; a check-back finds the row and commits it."
            ),
        ),
        "B3": planned(
            Freeze("s7.database-committed"),
            FaultResult.DUPLICATE,
            why=gettext(
                "Another process commits the message in a check-back, and the resumed process commits it again."
            ),
        ),
        "B4": _planned_with_check_back(
            CommitFails("s7.database-committed"),
            why=gettext("The half message is already stored, so a check-back commits it later."),
        ),
        "B5": planned(
            Kill("s7.database-committed"),
            FaultResult.LOSS,
            why=gettext("After the last unanswered check-back, the broker moves the half message to a system topic."),
        ),
    },
)
