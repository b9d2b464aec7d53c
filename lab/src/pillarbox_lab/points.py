"""What a timeline says of each named point that a cell may reach: those of the lab's programs, and the product's."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from pillarbox_lab.model import Actor


class Meaning(NamedTuple):
    """Who is there, and what has just happened."""

    actor: Actor
    text: str


_WORDS: Final[Mapping[Actor, Mapping[str, str]]] = {
    Actor.APPLICATION: {
        "s1.inserted": "INSERT done, in an open transaction",
        "s1.acknowledged": "the broker has confirmed, the transaction is open",
        "s1.committed": "COMMIT has returned",
        "s2.inserted": "INSERT done, in an open transaction",
        "s2.committed": "COMMIT has returned, nothing is sent",
        "s2.acknowledged": "the broker has confirmed",
        "s3.inserted": "INSERT done and hook registered, in an open transaction",
        "s3.committed": "the hook after the commit begins, nothing is sent",
        "s3.failed": "sending has failed, the hook tries again",
        "s3.acknowledged": "the broker has confirmed",
        "s4.sent": "INSERT done, sent within a Kafka transaction; both are open",
        "s4.database-committed": "the database's COMMIT has returned, Kafka's is next",
        "s4.committed": "Kafka's commit has returned, too",
        "s5.added": "alarm and event written, in an open transaction",
        "s5.committed": "COMMIT has returned: alarm and event stand",
        "s7.begun": "the request begins, nothing is sent",
        "s7.inserted": "half message stored, INSERT done; both are open",
        "s7.database-committed": "the database's COMMIT has returned, the message's is next",
        "s7.committed": "the message is committed, too",
        "s7.asked": "the broker checks back",
        "sender.acknowledged": "the broker's answer is there",
        "sender.committed": "the broker's answer to the commit is there",
        "application.failed": "the request ends with an error",
        "outbox.before-commit": "the transaction with the event is about to commit",
        "outbox.after-commit": "the transaction with the event has committed",
    },
    Actor.RELAY: {
        "relay.after-claim": "the claim is committed, nothing is sent",
        "connector.sending": "the connector sends",
        "connector.confirmed": "the broker has answered, no offset is stored",
        "relay.stored": "the log has stored what was sent",
        "relay.after-confirm": "the broker has answered, nothing is settled",
        "relay.after-settle": "settled and committed",
    },
    Actor.CONSUMER: {
        "c0.received": "received",
        "c0.committed": "the effect is committed, nothing is acknowledged",
        "c0.acknowledged": "acknowledged",
        "c1.received": "received",
        "c1.looked": "looked whether it was done before, and it was not",
        "c1.committed": "the effect is committed, nothing is acknowledged",
        "c1.acknowledged": "acknowledged",
        "ca.acknowledged": "received and acknowledged at once, nothing is done",
        "ca.committed": "the effect is committed",
        "c3.produced": "the output is stored, in an open Kafka transaction",
        "c3.committed": "output and offsets are committed",
        "gateway.called": "the SMS is sent",
        "consumer.received": "received",
        "consumer.after-handler": "mark and effect written, nothing is committed",
        "consumer.after-commit": "mark and effect are committed, nothing is acknowledged",
        "consumer.after-ack": "acknowledged",
    },
}

POINT_DESCRIPTIONS: Final[Mapping[str, Meaning]] = MappingProxyType(
    {point: Meaning(lane, words) for lane, points in _WORDS.items() for point, words in points.items()}
)
"""Every point that a cell may have its fault at, or show."""
