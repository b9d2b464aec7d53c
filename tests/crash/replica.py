"""A consumer process for `test_consumer_replicas.py`. Its argument is a JSON object with the consumer's options."""

import json
import os
import random
import sys
import time

from sqlalchemy.orm import Session

from pillarbox import Consumer, Received
from pillarbox_lab.conformance.consumer_harness import Thing, to_consumer_arguments, write_effect


def handle(event: Received[Thing], session: Session) -> None:
    time.sleep(random.uniform(0.0, 0.1))
    write_effect(session, event.id, f"{event.payload.n} {os.getpid()}")


if __name__ == "__main__":
    consumer = Consumer(**to_consumer_arguments(json.loads(sys.argv[1])))
    consumer.on("thing.happened")(handle)
    consumer.run()
