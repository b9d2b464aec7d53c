"""The alarm service's relay, with a switch that makes it publish everything twice. An honest one: `pillarbox relay`."""

import signal
from collections.abc import Collection, Sequence
from contextlib import closing

from pillarbox import relay_for
from pillarbox.brokers.kafka.publisher import KafkaPublisher
from pillarbox.brokers.publishing import InFlightBatch
from pillarbox.events.message import Message

from .. import settings
from . import world


class Liar(KafkaPublisher):
    """Does on request what a relay does by accident, when it dies between publishing and settling."""

    def begin(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> InFlightBatch:
        with closing(world.connect()) as controls:
            (twice,) = controls.execute("SELECT twice FROM controls").fetchone()
        wait = super().begin([*messages, *messages] if twice else messages, unordered)
        return lambda seconds: None if (outcomes := wait(seconds)) is None else outcomes[: len(messages)]


if __name__ == "__main__":
    publisher = Liar.from_url(settings.kafka(), deadline=settings.RELAY.broker_deadline)
    relay = relay_for(settings.engine(), publisher, settings.RELAY)
    signal.signal(signal.SIGTERM, lambda *_: relay.stop())
    relay.run()
