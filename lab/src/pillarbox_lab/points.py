"""The text that a report shows for each *fault point*, a named step at which the lab can inject a fault.

The prefix of a point names the program that reaches it: `s1` is strategy S1, `c0` is consumer C0, and `sender` is a
broker client in `clients`. A relay *settles* a batch when it records the broker's responses. An *effect* is the row
that a consumer writes for an event, and a *half message* is a RocketMQ message that stays hidden until it is
committed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from pillarbox.support.text.i18n import gettext
from pillarbox_lab.model import Actor


class PointDescription(NamedTuple):
    """The actor that reaches a fault point, and the step that it has just completed."""

    actor: Actor
    text: str


_TEXTS_BY_ACTOR: Final[Mapping[Actor, Mapping[str, str]]] = {
    Actor.APPLICATION: {
        "s1.inserted": gettext("row inserted; transaction still open"),
        "s1.acknowledged": gettext("broker confirmed; transaction still open"),
        "s1.committed": gettext("COMMIT returned"),
        "s2.inserted": gettext("row inserted; transaction still open"),
        "s2.committed": gettext("COMMIT returned; nothing sent yet"),
        "s2.acknowledged": gettext("broker confirmed"),
        "s3.inserted": gettext("row inserted and hook registered; transaction still open"),
        "s3.committed": gettext("after-commit hook started; nothing sent yet"),
        "s3.failed": gettext("sending failed; the hook retries"),
        "s3.acknowledged": gettext("broker confirmed"),
        "s4.sent": gettext("row inserted and message sent; both transactions still open"),
        "s4.database-committed": gettext("database committed; Kafka not committed yet"),
        "s4.committed": gettext("Kafka committed"),
        "s5.added": gettext("alarm and event written; transaction still open"),
        "s5.committed": gettext("alarm and event committed"),
        "s7.begun": gettext("request started; nothing sent yet"),
        "s7.inserted": gettext("half message stored and row inserted; neither committed yet"),
        "s7.database-committed": gettext("database committed; message not committed yet"),
        "s7.committed": gettext("message committed"),
        "s7.asked": gettext("broker checks the transaction's state"),
        "sender.acknowledged": gettext("broker responded"),
        "sender.committed": gettext("broker responded to the commit"),
        "application.failed": gettext("request failed"),
        "outbox.before-commit": gettext("transaction with the event is about to commit"),
        "outbox.after-commit": gettext("transaction with the event committed"),
    },
    Actor.RELAY: {
        "relay.before-publish": gettext("batch read; nothing sent yet"),
        "connector.sending": gettext("connector is sending"),
        "connector.confirmed": gettext("broker confirmed; offset not stored yet"),
        "relay.stored": gettext("database broker stored the messages"),
        "relay.after-confirm": gettext("broker responded; batch not settled yet"),
        "relay.after-settle": gettext("batch settled and committed"),
    },
    Actor.CONSUMER: {
        "c0.received": gettext("message received"),
        "c0.committed": gettext("effect committed; message not acknowledged yet"),
        "c0.acknowledged": gettext("message acknowledged"),
        "c1.received": gettext("message received"),
        "c1.looked": gettext("duplicate check found nothing"),
        "c1.committed": gettext("effect committed; message not acknowledged yet"),
        "c1.acknowledged": gettext("message acknowledged"),
        "ca.acknowledged": gettext("message received and acknowledged; not handled yet"),
        "ca.committed": gettext("effect committed"),
        "c3.produced": gettext("output stored; Kafka transaction still open"),
        "c3.committed": gettext("output and offsets committed"),
        "gateway.called": gettext("SMS sent"),
        "consumer.received": gettext("message received"),
        "consumer.after-handler": gettext("inbox record and effect written; not committed yet"),
        "consumer.after-commit": gettext("inbox record and effect committed; message not acknowledged yet"),
        "consumer.after-ack": gettext("message acknowledged"),
    },
}

POINT_DESCRIPTIONS: Final[Mapping[str, PointDescription]] = {
    point: PointDescription(actor, text) for actor, texts in _TEXTS_BY_ACTOR.items() for point, text in texts.items()
}
