"""One relay process of the many in test_processes.py: imported by a process that knows nothing else."""

import time
from random import Random
from unittest.mock import patch

from pillarbox.db.engines import relay_engine
from pillarbox.relay.polling.store import PollingStore
from pillarbox.relay.store import Span
from pillarbox_lab.conformance.store_harness import PARTITIONS, Owner

EVERYTHING = [Span(number, 0) for number in range(PARTITIONS)]


def ready() -> None:
    """Only shows that the process is up."""


def drain(url: str, name: str, skew: float) -> list[str]:
    """Take a few partitions, send what is in them, and give them up, until nothing is left anywhere; the event ids.

    This process's clock is ``skew`` seconds wrong.
    """
    store = PollingStore(relay_engine(url), relay_id=name, lease=60.0)
    dice, taken, right = Random(name), list[str](), time.time
    with patch("time.time", lambda: right() + skew):
        while store.has_work(EVERYTHING).ready:
            relay = Owner(store)
            store.register(60.0)
            relay.acquire(dice.sample(range(PARTITIONS), 3))
            spans = [Span(number, 0) for number in relay.owned]
            found = store.read(spans, 50, 10**7, ()).deliveries
            taken += [one.message.event_id for one in found]
            settled = relay.settle(sent=found)
            assert settled.sent == len(found), settled
            relay.leave()
    store.close()
    return taken
