"""S7: RocketMQ's half message. The broker remembers what is to be told, and asks the application when in doubt."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from sqlalchemy import exists, insert, select
from sqlalchemy.orm import Session

from pillarbox.faultpoints import reach
from pillarbox_lab.alarms import Alarm, lab_alarm
from pillarbox_lab.model import CommitFails, Fail, Freeze, Kill, LoseResponse, Outcome
from pillarbox_lab.plans import planned
from pillarbox_lab.processes.child import event_context
from pillarbox_lab.strategies.strategy import NO_RELAY, Shop, Strategy

LONGEST_REQUEST: Final = 10.0
"""Seconds. No row can also mean "not yet", so a check-back needs such a bet; a slower commit may lose its message."""


def _half_message(shop: Shop, alarm: Alarm) -> None:
    """Send half, commit the database, commit the message."""
    rocketmq: Any = shop.sender
    reach("s7.begun")
    shop.send(alarm)
    with Session(shop.engine) as session:
        try:
            session.execute(insert(lab_alarm).values(alarm.row))
            reach("s7.inserted")
        except Exception:
            rocketmq.abort()
            raise
        session.commit()  # not in the `try`: a commit that raises may stand, and the check-back will find out
    reach("s7.database-committed")
    rocketmq.commit()
    reach("s7.committed")


def _check_back(shop: Shop, event_id: str, age: float) -> bool | None:
    """Has it happened? Only the database knows: the process that sent the half may be dead."""
    with event_context(event_id):
        reach("s7.asked")
    with shop.engine.connect() as connection:
        if connection.scalar(select(exists().where(lab_alarm.c.event_id == event_id))):
            return True
    return False if age > LONGEST_REQUEST else None


_asked: Final = partial(planned, possible=frozenset({Outcome.DUPLICATE}))
"""An answer that takes longer than the broker's interval is asked for again, and each "commit" delivers."""

HALF_MESSAGE: Final = Strategy(
    id="S7",
    name="RocketMQ half message",
    summary="Send a half message, INSERT, COMMIT, commit the message; the broker's check-back asks the database.",
    program=_half_message,
    check_back=_check_back,
    transactional=True,
    needs="rocketmq",
    plans={
        "W1": planned(Fail("s7.inserted"), why="The half message is rolled back with the row; no consumer saw it."),
        "W2": _asked(
            Kill("s7.database-committed"),
            why="The broker asks the next process, which finds the row and commits the message.",
        ),
        "W3": planned(
            LoseResponse("s7.begun", "broker"),
            Outcome.DUPLICATE,
            why="The client sends the half again and commits that one; the check-back commits the first, too.",
        ),
        "W3r": NO_RELAY,
        "B1": planned(Kill("s7.inserted"), why="No check-back finds a row, so the half message is never committed."),
        "B2": _asked(
            LoseResponse("s7.inserted", "database"),
            why="The program cannot know and leaves the half message undecided; the check-back finds the row.",
        ),
        "B3": planned(
            Freeze("s7.database-committed"),
            Outcome.DUPLICATE,
            why="While the application stands still, another is asked and commits; then the first commits, too.",
        ),
        "B4": _asked(
            CommitFails("s7.database-committed"),
            why="The half message is stored already; the check-back makes up for the commit.",
        ),
        "B5": planned(
            Kill("s7.database-committed"),
            Outcome.LOSS,
            why="After its last check-back the broker moves the half message to a system topic, and never asks again.",
        ),
    },
)
