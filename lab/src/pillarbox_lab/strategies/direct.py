"""Strategies S1 to S4, in which the application sends directly to the broker, during or after its transaction.

The sample application stores device alarms. `reach()` marks a step at which the lab can inject a fault. The keys of
`plans`, such as `W1`, are the failure scenarios in `pillarbox_lab.windows`. Each plan gives the fault to inject and the
expected anomaly, if any. A GHOST is a message that was published although its row was not committed.
"""

from __future__ import annotations

import time
from typing import Any, Final

from sqlalchemy import event, insert
from sqlalchemy.orm import Session

from pillarbox.support.faultpoints import reach
from pillarbox.support.text.i18n import gettext
from pillarbox_lab.alarms import Alarm, lab_alarm
from pillarbox_lab.model import CommitFails, Fail, FaultResult, Impossible, Kill, LoseResponse, Plan
from pillarbox_lab.plans import planned
from pillarbox_lab.strategies.strategy import NO_BROKER_TRANSACTION, NO_RELAY, Application, Strategy

_RETRY_DELAY: Final = 0.05  # seconds

_PLANS_WITHOUT_RELAY: Final[dict[str, Plan]] = {
    "W3r": NO_RELAY,
    "B3": Impossible(gettext("This strategy does not use leases.")),
    "B4": NO_BROKER_TRANSACTION,
}
_PLANS_FOR_SEND_AFTER_COMMIT: Final[dict[str, Plan]] = _PLANS_WITHOUT_RELAY | {
    "W1": Impossible(gettext("This strategy sends only after COMMIT, so a rollback cannot follow the send.")),
}


def _send_in_transaction(app: Application, alarm: Alarm) -> None:
    """Send inside the transaction. This looks atomic, but a rollback does not undo the send."""
    with Session(app.engine) as session, session.begin():
        session.execute(insert(lab_alarm).values(alarm.row))
        reach("s1.inserted")
        app.send(alarm)
        reach("s1.acknowledged")
    reach("s1.committed")


def _send_after_commit(app: Application, alarm: Alarm) -> None:
    """Commit, then send. If the process crashes in between, nothing records that a message must still be sent."""
    with Session(app.engine) as session, session.begin():
        session.execute(insert(lab_alarm).values(alarm.row))
        reach("s2.inserted")
    reach("s2.committed")
    app.send(alarm)
    reach("s2.acknowledged")


def _send_from_hook(app: Application, alarm: Alarm) -> None:
    """Send from an ``after_commit`` hook, which retries until it succeeds or the process exits."""

    def send_with_retries(_session: Session) -> None:
        reach("s3.committed")
        while True:
            try:
                app.send(alarm)
            except Exception:  # noqa: BLE001 - this strategy retries after any error
                reach("s3.failed")
                time.sleep(_RETRY_DELAY)
            else:
                reach("s3.acknowledged")
                return

    with Session(app.engine) as session, session.begin():
        session.execute(insert(lab_alarm).values(alarm.row))
        event.listen(session, "after_commit", send_with_retries, once=True)
        reach("s3.inserted")


def _send_in_kafka_transaction(app: Application, alarm: Alarm) -> None:
    """Begin both transactions and commit one after the other, as a chained transaction manager does."""
    kafka: Any = app.sender
    kafka.begin()
    try:
        with Session(app.engine) as session, session.begin():
            session.execute(insert(lab_alarm).values(alarm.row))
            app.send(alarm)
            reach("s4.sent")
    except BaseException:
        kafka.abort()
        raise

    reach("s4.database-committed")
    kafka.commit()
    reach("s4.committed")


DIRECT_STRATEGIES: Final = (
    Strategy(
        id="S1",
        name=gettext("send inside the transaction"),
        summary=gettext("INSERT, send and wait for the broker's confirmation, COMMIT."),
        program=_send_in_transaction,
        plans=_PLANS_WITHOUT_RELAY
        | {
            "W1": planned(
                Fail("s1.acknowledged"),
                FaultResult.GHOST,
                why=gettext("The row is rolled back, but the message stays in the broker."),
            ),
            "W2": Impossible(gettext("This strategy sends before COMMIT, so the message is already in the broker.")),
            "W3": planned(
                LoseResponse("s1.inserted", "broker"),
                FaultResult.GHOST,
                why=gettext(
                    "The client reports an error and the transaction rolls back, but the broker has the message."
                ),
            ),
            "B1": planned(
                Kill("s1.acknowledged"),
                FaultResult.GHOST,
                why=gettext("The crash rolls back the transaction, but the message stays in the broker."),
            ),
            "B2": planned(
                LoseResponse("s1.acknowledged", "database"),
                why=gettext("The row and the message both exist, but the request fails and its caller may retry it."),
            ),
        },
    ),
    Strategy(
        id="S2",
        name=gettext("send after the commit"),
        summary=gettext("INSERT, COMMIT, then send and wait for the broker's confirmation."),
        program=_send_after_commit,
        plans=_PLANS_FOR_SEND_AFTER_COMMIT
        | {
            "W2": planned(
                Kill("s2.committed"),
                FaultResult.LOSS,
                why=gettext(
                    "The row is committed, but the unsent message existed only in the killed process's memory."
                ),
            ),
            "W3": planned(
                LoseResponse("s2.committed", "broker"),
                why=gettext(
                    "The row and the message both exist, but the send reports an error. A retry would duplicate it."
                ),
            ),
            "B1": planned(
                Kill("s2.inserted"), why=gettext("The crash rolls back the transaction, and nothing was sent.")
            ),
            "B2": planned(
                LoseResponse("s2.inserted", "database"),
                FaultResult.LOSS,
                why=gettext("The commit succeeds but raises an error, so the application never sends the message."),
            ),
        },
    ),
    Strategy(
        id="S3",
        name=gettext("after-commit hook with retries"),
        summary=gettext("INSERT, COMMIT; a session hook sends the message and retries until the broker confirms it."),
        program=_send_from_hook,
        plans=_PLANS_FOR_SEND_AFTER_COMMIT
        | {
            "W2": planned(
                Kill("s3.committed"),
                FaultResult.LOSS,
                why=gettext("The pending send existed only in the killed process's memory."),
            ),
            "W3": planned(
                LoseResponse("s3.committed", "broker"),
                FaultResult.DUPLICATE,
                why=gettext("The hook treats the lost response as a failure and sends the message a second time."),
            ),
            "B1": planned(
                Kill("s3.inserted"), why=gettext("The crash rolls back the transaction, and the hook is never called.")
            ),
            "B2": planned(
                LoseResponse("s3.inserted", "database"),
                FaultResult.LOSS,
                why=gettext("The commit succeeds but raises an error, so the hook is never called."),
            ),
        },
    ),
    Strategy(
        id="S4",
        name=gettext("Kafka transaction, database first"),
        summary=gettext("Begin both transactions, INSERT and send, commit the database, then commit Kafka."),
        program=_send_in_kafka_transaction,
        transactional=True,
        required_broker="kafka",
        plans=_PLANS_WITHOUT_RELAY
        | {
            "W1": planned(
                Fail("s4.sent"),
                why=gettext("Both transactions are aborted, so read_committed consumers never see the message."),
            ),
            "W2": planned(
                Kill("s4.database-committed"),
                FaultResult.LOSS,
                why=gettext(
                    "The row is committed, but the Kafka transaction stays open until it times out and is aborted."
                ),
            ),
            "W3": planned(
                LoseResponse("s4.database-committed", "broker"),
                why=gettext("Both transactions are committed. Only Kafka's response is lost."),
            ),
            "B1": planned(Kill("s4.sent"), why=gettext("Neither transaction was committed, so both are aborted.")),
            "B2": planned(
                LoseResponse("s4.sent", "database"),
                FaultResult.LOSS,
                why=gettext("The database commit succeeds but raises an error, so the Kafka transaction is aborted."),
            ),
            "B4": planned(
                CommitFails("s4.database-committed"),
                FaultResult.LOSS,
                why=gettext("The database commit cannot be undone when the Kafka commit fails afterwards."),
            ),
        },
    ),
)
