"""A bridge that sends readings through the alarms' outbox, to measure the cost. Do not copy this design.

It uses the same topic and recorder as the normal bridge. To keep the comparison fair, it writes up to a thousand
readings per transaction and uses no ordering key and no inbox.
"""

import time

from pillarbox import Event, Pillarbox

from .. import settings
from ..bridge import LINGER_SECONDS
from ..mqtt import Mqtt

BATCH = 1_000
BINARY = "application/octet-stream"


def main() -> None:
    """Run until killed."""
    engine = settings.engine()
    mqtt = Mqtt(settings.named("outbox_bridge"), properties=False)
    box = Pillarbox(engine, broker=settings.kafka(), routes={"reading": settings.named("readings")})

    while True:
        messages = mqtt.receive(BATCH)
        if messages:
            events = [Event(message.payload, type="reading", content_type=BINARY) for message in messages]
            with engine.begin() as connection:
                box.add_all(connection, events)

        if len(messages) < BATCH:
            time.sleep(LINGER_SECONDS)


if __name__ == "__main__":
    main()
