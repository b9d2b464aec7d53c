"""A consumer behind /health, /ready and /metrics."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from pillarbox.consumer.consumer import Consumer, runtime_of
from pillarbox.db.engines import Timeouts, relay_engine
from pillarbox.db.transactions import Transactions
from pillarbox.errors import DatabaseBusyError, PillarboxError
from pillarbox.inbox.sql.effect_admin import in_doubt
from pillarbox.inbox.sql.effects import IN_DOUBT
from pillarbox.relay.health import Health
from pillarbox.telemetry.metrics import ConsumerCollector
from pillarbox.telemetry.server import ListenAddress, consumer_routes, serve

PACE: Final = 5.0
"""Seconds between two looks at the database."""

_AT_WORK: Final = 60.0  # seconds for which a call may simply be running
_MOST: Final = 1_000


@contextmanager
def serving(address: ListenAddress, consumer: Consumer) -> Iterator[ListenAddress]:
    """Answer for the length of the block; gives the address with its true port.

    Raises ListenError (PB-080), MissingDependencyError (PB-003), InvalidUrlError (PB-002).
    """
    probe = _Probe(consumer)
    collector = ConsumerCollector(consumer.name, consumer.stats.as_dict, probe.health)
    with serve(address, consumer_routes(collector)) as bound:
        runtime_of(consumer).instruments.timed = collector.observe_duration
        threading.Thread(target=probe.run, name="pillarbox-inbox-probe", daemon=True).start()
        try:
            yield bound
        finally:
            probe.ended.set()
            runtime_of(consumer).instruments.timed = None


class _Probe:
    """Counts effects in doubt over a connection of its own, and so misses the database while no event comes, too."""

    def __init__(self, consumer: Consumer) -> None:
        self.ended = threading.Event()
        self._consumer = consumer
        self._engine = relay_engine(runtime_of(consumer).database_for_probe(), pool_size=1, timeouts=Timeouts(lock=1))
        self._in_doubt: int | None = None
        self._trouble: tuple[str, ...] = ()

    def health(self) -> Health:
        live, ready, problems, details = self._consumer.health()
        trouble = self._trouble
        return Health(live, ready and not trouble, problems or trouble, {**details, "effects_in_doubt": self._in_doubt})

    def run(self) -> None:
        tables, name = Transactions(self._engine, tries=2), self._consumer.name
        while not self.ended.is_set():
            try:
                found = tables.read(lambda c: in_doubt(c, IN_DOUBT, consumer=name, older_than=_AT_WORK, limit=_MOST))
            except Exception as error:  # noqa: BLE001 - a login of the user's own may raise anything; /ready shows it
                reason = str(error) if isinstance(error, PillarboxError) else f"no login: {type(error).__name__}"
                self._in_doubt, self._trouble = None, () if isinstance(error, DatabaseBusyError) else (reason,)
            else:
                self._in_doubt, self._trouble = len(found), ()
            self.ended.wait(PACE)
        self._engine.dispose()
