"""Strategies S5 and S6: the application stores the event in an outbox, and a relay or connector publishes it.

The sample application stores device alarms. `reach()` marks a step at which the lab can inject a fault. The keys of
`plans`, such as `W1`, are the failure scenarios in `pillarbox_lab.windows`. Each plan gives the fault to inject and the
expected anomaly, if any. A relay *settles* an event by writing a *receipt*, which records that the event was published.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import insert
from sqlalchemy.orm import Session

from pillarbox.support.faultpoints import reach
from pillarbox.support.text.i18n import gettext
from pillarbox_lab.alarms import Alarm, lab_alarm
from pillarbox_lab.model import Fail, FaultResult, Freeze, Kill, LoseResponse
from pillarbox_lab.plans import planned
from pillarbox_lab.strategies.strategy import NO_BROKER_TRANSACTION, Application, Strategy


def _add_to_outbox(app: Application, alarm: Alarm) -> None:
    """Write the alarm and the event in one transaction. The application does not connect to the broker."""
    assert app.outbox is not None
    with Session(app.engine) as session, session.begin():
        session.execute(insert(lab_alarm).values(alarm.row))
        app.outbox.add(session, alarm.event, to=app.destination)
        reach("s5.added")
    reach("s5.committed")


_SENT_AGAIN: Final = gettext("The relay gets no response and publishes the event again. The inbox skips the duplicate.")
_RESPONSES_LOST: Final = LoseResponse("relay.before-publish", "broker")

OUTBOX_POLLING: Final = Strategy(
    id="S5",
    name=gettext("outbox with polling"),
    summary=gettext("INSERT the alarm and the event, COMMIT; a relay publishes the events of each key in order."),
    program=_add_to_outbox,
    needs_relay=True,
    plans={
        "W1": planned(
            Fail("s5.added"),
            why=gettext("The event is rolled back with the alarm, so the relay never sees it."),
        ),
        "W2": planned(
            Kill("s5.committed"),
            why=gettext("The event was committed with the alarm, so the relay publishes it despite the crash."),
        ),
        "W3": planned(_RESPONSES_LOST, FaultResult.DUPLICATE, why=_SENT_AGAIN),
        # This plan replaces W3 on RabbitMQ, where the relay keeps a key's events in order by sending one at a time.
        "W3 on rabbitmq": planned(
            _RESPONSES_LOST,
            FaultResult.DUPLICATE,
            why=gettext("{explanation} Only each key's first event was in flight.", explanation=_SENT_AGAIN),
        ),
        "W3r": planned(
            Kill("relay.after-confirm"),
            FaultResult.DUPLICATE,
            why=gettext(
                "The killed relay left no receipt, so the next relay publishes again. The inbox skips the duplicate."
            ),
        ),
        "B1": planned(Kill("s5.added"), why=gettext("The crash rolls back both the alarm and the event.")),
        "B2": planned(
            LoseResponse("outbox.before-commit", "database"),
            why=gettext(
                "The commit succeeded, so the relay publishes the event although the application saw an error."
            ),
        ),
        "B3": planned(
            Freeze("relay.before-publish"),
            FaultResult.DUPLICATE,
            why=gettext(
                "The first relay is unaware that its lease expired, so both publish. Only the second can settle."
            ),
        ),
        "B4": NO_BROKER_TRANSACTION,
    },
)


_ONLY_COMMITTED: Final = gettext("Only committed events are read from the transaction log.")
_ALL_COMMITTED: Final = gettext("The committed event is in the transaction log, whatever happens to the application.")


OUTBOX_DEBEZIUM: Final = Strategy(
    id="S6",
    name=gettext("outbox with Debezium"),
    summary=gettext("INSERT the alarm and the event, COMMIT; Debezium reads the transaction log and publishes."),
    program=_add_to_outbox,
    needs_relay=True,
    needs_transaction_log=True,
    plans={
        "W1": planned(Fail("s5.added"), why=_ONLY_COMMITTED),
        "W2": planned(Kill("s5.committed"), why=_ALL_COMMITTED),
        "B1": planned(Kill("s5.added"), why=_ONLY_COMMITTED),
        "B2": planned(LoseResponse("outbox.before-commit", "database"), why=_ALL_COMMITTED),
        "B4": NO_BROKER_TRANSACTION,
        "W3": planned(
            LoseResponse("connector.sending", "broker"),
            why=gettext("The connector's idempotent producer keeps retrying, and the broker discards the duplicates."),
        ),
        "W3r": planned(
            Kill("connector.confirmed"),
            FaultResult.DUPLICATE,
            why=gettext("The next worker resumes from the last stored offset and publishes the later events again."),
        ),
        "B3": planned(
            Freeze("connector.confirmed"),
            FaultResult.DUPLICATE,
            why=gettext(
                "Another worker resumes from the last stored offset, and the first is not fenced when it continues."
            ),
        ),
    },
)
