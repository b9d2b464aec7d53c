"""What not to do: a bridge that sends readings through the alarms' outbox, to the same topic and the same recorder.

It is given every advantage: up to a thousand readings to a transaction, no ordering key, no inbox at the other end.
"""

import time

from pillarbox import Event, Outbox

from .. import settings
from ..bridge import LINGER_SECONDS
from ..mqtt import Mqtt

BATCH = 1_000
UNREAD = "application/octet-stream"


def main() -> None:
    """Run until killed."""
    engine, mqtt = settings.engine(), Mqtt(settings.named("detour"), properties=False)
    outbox = Outbox(bind=engine, routes={"reading": settings.named("readings")})
    while True:
        if messages := mqtt.receive(BATCH):
            events = [Event(one.payload, type="reading", content_type=UNREAD) for one in messages]
            with engine.begin() as connection:
                outbox.add_all(connection, events)
        if len(messages) < BATCH:
            time.sleep(LINGER_SECONDS)


if __name__ == "__main__":
    main()
