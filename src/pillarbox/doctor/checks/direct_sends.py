"""Messages at the destinations that did not come through an outbox."""

from __future__ import annotations

from typing import Final

from pillarbox.db import modes
from pillarbox.doctor.check import NotVisible, Seen, check, hidden, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import rows
from pillarbox.i18n import gettext
from pillarbox.wording import age, counted

_FIX: Final = "outbox.add(session, event, to=...)  # instead of the client's own send"
_WINDOW: Final = 300  # seconds
_LAG: Final = 30  # of RabbitMQ's statistics
_MOST: Final = 100_000


@check(
    "S4-1",
    title=gettext("Nothing is sent past the outbox"),
    why=gettext("A direct send goes out though its transaction rolls back, or is lost though it commits."),
)
def direct_sends(at: Installation) -> Seen:
    if at.broker not in ("kafka", "amqp"):
        raise NotVisible("the doctor reads this from Kafka and RabbitMQ only")
    yield from _on_kafka(at) if at.broker == "kafka" else _on_rabbitmq(at)
    yield from at.destinations_left_out()


def _on_kafka(at: Installation) -> Seen:
    from pillarbox.doctor import kafka

    for name, tail in at.ask_broker(kafka.tails).items():
        text = f"{name}: {tail.foreign:,} of the newest {counted(tail.records, 'record')} have no event id"
        if tail.foreign:
            yield warned(f"{text}, one at {tail.example}", _FIX)
        else:
            yield passed(text) if tail.records else hidden(f"no record of {name} was read")


def _on_rabbitmq(at: Installation) -> Seen:
    """A queue cannot be read without taking from it, so the exchanges' counters are held against the receipts."""
    from pillarbox.brokers.rabbitmq.inspection import published_within

    if at.config.retention.keep < _WINDOW + _LAG or at.outbox.read(rows.mode) != modes.POLLING:
        raise NotVisible("no receipts are kept to compare RabbitMQ's counters with")
    taken = at.ask_broker(lambda url, destinations: published_within(url, destinations, _WINDOW))
    sent = at.outbox.read(rows.sent_within, _WINDOW + _LAG, _MOST)
    text = f"in about {age(_WINDOW)} the exchanges took {counted(taken, 'message')}, and this outbox sent {sent:,}"
    if sent == _MOST:
        yield hidden(f"{text} or more: too many to count")
    elif not taken:
        yield hidden(text, "Run it while events are sent.")
    else:
        yield passed(text) if taken <= sent else warned(text, _FIX)
