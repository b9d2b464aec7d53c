"""The alarm service's relay, with a switch that makes it publish everything twice."""

import signal
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from typing import Any

from pillarbox import Pillarbox, relay_for
from pillarbox.brokers import Message, Outcome

from .. import settings
from . import simulation


def duplicate_on_request(publisher: Any) -> None:
    """Publish each batch twice while the switch is on, as a relay does if it crashes before settling a batch."""
    begin_batch = publisher.begin

    def begin(messages: Sequence[Message], unordered: Collection[int] = ()) -> Callable[[float], list[Outcome] | None]:
        with closing(simulation.connect()) as controls:
            (twice,) = controls.execute("SELECT twice FROM controls").fetchone()

        batch = [*messages, *messages] if twice else messages
        wait = begin_batch(batch, unordered)

        def wait_for_originals(seconds: float) -> list[Outcome] | None:
            outcomes: list[Outcome] | None = wait(seconds)
            if outcomes is None:
                return None
            return outcomes[: len(messages)]

        return wait_for_originals

    publisher.begin = begin


if __name__ == "__main__":
    engine = settings.engine()
    publisher = Pillarbox(engine, broker=settings.kafka(), relay_settings=settings.RELAY).publisher()
    duplicate_on_request(publisher)

    relay = relay_for(engine, publisher, settings.RELAY)
    signal.signal(signal.SIGTERM, lambda *_: relay.stop())
    relay.run()
