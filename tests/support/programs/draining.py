"""The code that each relay process of test_processes.py runs. It is separate to keep the imports small."""

import time
from random import Random
from unittest.mock import patch

from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.relay.store import Span
from pillarbox.db.connections.engines import create_own_engine
from tests.support.store.harness import PARTITIONS, ManualRelay

ALL_PARTITIONS = [Span(number, 0) for number in range(PARTITIONS)]


def ready() -> None:
    """Do nothing. The test calls this function to wait until a process has started."""


def drain(url: str, name: str, skew: float) -> list[str]:
    """Repeatedly acquire, publish and release a few partitions until the outbox is empty. Return the event IDs.

    The clock of this process is off by ``skew`` seconds.
    """
    store = SqlStore(create_own_engine(url), relay_id=name, lease=60.0)
    rng, event_ids, real_time = Random(name), list[str](), time.time
    with patch("time.time", lambda: real_time() + skew):
        while store.has_work(ALL_PARTITIONS).ready:
            relay = ManualRelay(store)
            store.register(60.0)
            relay.acquire(rng.sample(range(PARTITIONS), 3))
            spans = [Span(number, 0) for number in relay.owned]
            deliveries = store.read(spans, 50, 10**7, ()).deliveries
            event_ids += [delivery.message.event_id for delivery in deliveries]
            settled = relay.settle(sent=deliveries)
            assert settled.sent == len(deliveries), settled
            relay.leave()
    store.close()
    return event_ids
