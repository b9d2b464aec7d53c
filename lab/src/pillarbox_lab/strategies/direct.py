"""Strategies S1 to S4, in which the application sends directly to the broker, during or after its transaction."""

from __future__ import annotations

import time
from typing import Any, Final

from sqlalchemy import event, insert
from sqlalchemy.orm import Session

from pillarbox.faultpoints import reach
from pillarbox_lab.alarms import Alarm, lab_alarm
from pillarbox_lab.model import CommitFails, Fail, Impossible, Kill, LoseResponse, Outcome, Plan
from pillarbox_lab.plans import planned
from pillarbox_lab.strategies.strategy import NO_RELAY, ONE_COMMIT, Shop, Strategy

_RETRY_DELAY: Final = 0.05  # seconds

_WITHOUT_RELAY: Final[dict[str, Plan]] = {
    "W3r": NO_RELAY,
    "B3": Impossible("Nobody holds a lease while sending."),
    "B4": ONE_COMMIT,
}
_SENDS_AFTER_COMMIT: Final[dict[str, Plan]] = _WITHOUT_RELAY | {
    "W1": Impossible("Nothing is sent before COMMIT has returned, so nothing can be confirmed before it."),
}


def _send_in_transaction(shop: Shop, alarm: Alarm) -> None:
    """Send inside the transaction. This looks atomic, but a rollback does not undo the send."""
    with Session(shop.engine) as session, session.begin():
        session.execute(insert(lab_alarm).values(alarm.row))
        reach("s1.inserted")
        shop.send(alarm)
        reach("s1.acknowledged")
    reach("s1.committed")


def _send_after_commit(shop: Shop, alarm: Alarm) -> None:
    """Commit, then send. If the process crashes in between, there is no record that a message is due."""
    with Session(shop.engine) as session, session.begin():
        session.execute(insert(lab_alarm).values(alarm.row))
        reach("s2.inserted")
    reach("s2.committed")
    shop.send(alarm)
    reach("s2.acknowledged")


def _send_from_hook(shop: Shop, alarm: Alarm) -> None:
    """Send from an ``after_commit`` hook, which retries until it succeeds or the process exits."""

    def send_with_retries(_session: Session) -> None:
        reach("s3.committed")
        while True:
            try:
                shop.send(alarm)
            except Exception:  # noqa: BLE001 - this strategy retries after any error
                reach("s3.failed")
                time.sleep(_RETRY_DELAY)
            else:
                reach("s3.acknowledged")
                return

    with Session(shop.engine) as session, session.begin():
        session.execute(insert(lab_alarm).values(alarm.row))
        event.listen(session, "after_commit", send_with_retries, once=True)
        reach("s3.inserted")


def _send_in_kafka_transaction(shop: Shop, alarm: Alarm) -> None:
    """Begin both transactions and commit one after the other, as a chained transaction manager does."""
    kafka: Any = shop.sender
    kafka.begin()
    try:
        with Session(shop.engine) as session, session.begin():
            session.execute(insert(lab_alarm).values(alarm.row))
            shop.send(alarm)
            reach("s4.sent")
    except BaseException:
        kafka.abort()
        raise
    reach("s4.database-committed")
    kafka.commit()
    reach("s4.committed")


DIRECT: Final = (
    Strategy(
        id="S1",
        name="send inside the transaction",
        summary="INSERT, send and wait for the broker's confirmation, COMMIT.",
        program=_send_in_transaction,
        plans=_WITHOUT_RELAY
        | {
            "W1": planned(
                Fail("s1.acknowledged"),
                Outcome.GHOST,
                why="The broker has the message and cannot take it back; the row is rolled back.",
            ),
            "W2": Impossible("It sends before COMMIT: when the database has committed, the message is out."),
            "W3": planned(
                LoseResponse("s1.inserted", "broker"),
                Outcome.GHOST,
                why="The client reports an error, so the transaction rolls back; the message is in the broker.",
            ),
            "B1": planned(
                Kill("s1.acknowledged"),
                Outcome.GHOST,
                why="The transaction ends with the process, the message does not.",
            ),
            "B2": planned(
                LoseResponse("s1.acknowledged", "database"),
                why="Both have it. Only the program believes that it failed, and its caller will try again.",
            ),
        },
    ),
    Strategy(
        id="S2",
        name="send after the commit",
        summary="INSERT, COMMIT, then send and wait for the broker's confirmation.",
        program=_send_after_commit,
        plans=_SENDS_AFTER_COMMIT
        | {
            "W2": planned(
                Kill("s2.committed"),
                Outcome.LOSS,
                why="The row stands, and that it was to be told was only in the dead process's memory.",
            ),
            "W3": planned(
                LoseResponse("s2.committed", "broker"),
                why="Both have it, and the program does not know. If it sent again, it would be told twice.",
            ),
            "B1": planned(Kill("s2.inserted"), why="An open transaction ends with its process, and nothing was sent."),
            "B2": planned(
                LoseResponse("s2.inserted", "database"),
                Outcome.LOSS,
                why="The commit raises an error although it stands, so the line that sends is never reached.",
            ),
        },
    ),
    Strategy(
        id="S3",
        name="hook after the commit, tries for ever",
        summary="INSERT, COMMIT; a hook of the session sends, and repeats until the broker has confirmed.",
        program=_send_from_hook,
        plans=_SENDS_AFTER_COMMIT
        | {
            "W2": planned(
                Kill("s3.committed"), Outcome.LOSS, why="Retries are in the memory of a process, and it is dead."
            ),
            "W3": planned(
                LoseResponse("s3.committed", "broker"),
                Outcome.DUPLICATE,
                why="It takes the lost answer for a failure and sends again: for the broker, another message.",
            ),
            "B1": planned(
                Kill("s3.inserted"), why="An open transaction ends with its process, and the hook was never called."
            ),
            "B2": planned(
                LoseResponse("s3.inserted", "database"),
                Outcome.LOSS,
                why="The commit raises an error although it stands, so the hook after it is not called.",
            ),
        },
    ),
    Strategy(
        id="S4",
        name="Kafka transaction, database first",
        summary="Begin both, INSERT and send, COMMIT the database, then commit Kafka's transaction.",
        program=_send_in_kafka_transaction,
        transactional=True,
        needs="kafka",
        plans=_WITHOUT_RELAY
        | {
            "W1": planned(
                Fail("s4.sent"),
                why="Kafka's transaction is aborted with the database's; readers of committed records see nothing.",
            ),
            "W2": planned(
                Kill("s4.database-committed"),
                Outcome.LOSS,
                why="The row stands. Kafka's transaction was never committed, and is aborted when its time is up.",
            ),
            "W3": planned(
                LoseResponse("s4.database-committed", "broker"),
                why="Both have it: Kafka's commit stands, and only its answer is lost.",
            ),
            "B1": planned(Kill("s4.sent"), why="Neither was committed, and both end with the process."),
            "B2": planned(
                LoseResponse("s4.sent", "database"),
                Outcome.LOSS,
                why="The database's commit raises an error although it stands, so Kafka's transaction is aborted.",
            ),
            "B4": planned(
                CommitFails("s4.database-committed"),
                Outcome.LOSS,
                why="The database's commit cannot be taken back when Kafka's fails behind it.",
            ),
        },
    ),
)
