"""A round with the database broker, in which relays lose leases while they publish a backlog with slow appends.

If a relay acquires a lost partition again during an append, its two batches in flight have leases of different ages.
No lease expires by itself. The injected faults are therefore the only cause of duplicates, even on a busy machine.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack
from random import Random

from pillarbox import Event, Outbox
from pillarbox.brokers.database.connection import OutboxDatabase
from pillarbox.brokers.database.publisher import DatabasePublisher
from pillarbox.brokers.publishing import Outcome
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.core.relay.sender import MAX_IN_FLIGHT
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.events.message import Message
from pillarbox.events.partitions import PARTITIONS
from services.waiting import wait_until
from tests.support.deadlines import FOREVER
from tests.support.relay.running import running, settings
from tests.support.rounds.harnesses import SqlHarness
from tests.support.rounds.rounds import RoundResult

EVENTS = 160
KEYS = 40
BATCH = 10
MAX_APPEND_SECONDS = 0.15
TIMEOUT = 120.0

FAULT_KINDS = ("revoke half", "revoke half", "revoke all", "revoke all", "revoke all", "takeover", "join")


class SlowPublisher(DatabasePublisher):
    def __init__(self, url: str, random: Random) -> None:
        super().__init__(OutboxDatabase(url, ""))
        self._random = random

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        time.sleep(self._random.uniform(0.7, 1.0) * MAX_APPEND_SECONDS)
        return super().publish(messages, unordered)


class SlowAppendsRound:
    """A single round, on a harness that has not been used."""

    def __init__(self, harness: SqlHarness, seed: int) -> None:
        self._harness = harness
        self._seed = seed
        self._random = Random(seed)
        self._stack = ExitStack()
        self._relay_ids: list[str] = []
        self._max_duplicates = 0

    def run(self) -> RoundResult:
        started_at = time.monotonic()
        faults = self._random.choices(FAULT_KINDS, k=self._random.randint(1, 2))
        self._add_backlog()

        with self._stack:
            self._add_relay()
            for number, kind in enumerate(faults, start=1):
                self._wait_for_receipts(number * BATCH)
                time.sleep(self._random.random() * MAX_APPEND_SECONDS)
                self._inject_fault(kind)

            self._wait_for_receipts(EVENTS)

        arrivals = self._count("pillarbox_broker_message")
        violations = list(self._find_violations())
        return RoundResult(
            self._seed, violations, Counter(faults), EVENTS, arrivals, faults, time.monotonic() - started_at
        )

    def _add_backlog(self) -> None:
        events = [Event(b"%d" % n, type="t", content_type="text/plain", key=f"k{n % KEYS}") for n in range(EVENTS)]
        with self._harness.engine.begin() as connection:
            Outbox().add_all(connection, events, to="orders")

    def _add_relay(self) -> None:
        relay_id = f"r{len(self._relay_ids)}"
        store = SqlStore(create_own_engine(self._harness.url), relay_id=relay_id, lease=FOREVER, has_topics=True)
        publisher = SlowPublisher(self._harness.url, Random(self._random.random()))
        relay = RelayRunner(store, publisher, settings(FOREVER, batch=BATCH))
        self._stack.enter_context(running(relay, relay_id))
        self._relay_ids.append(relay_id)

    def _inject_fault(self, kind: str) -> None:
        if kind != "join":  # Relays hand over partitions between batches.
            self._max_duplicates += len(self._relay_ids) * MAX_IN_FLIGHT * BATCH

        if kind == "revoke half":
            self._revoke(sorted(self._random.sample(range(PARTITIONS), PARTITIONS // 2)))
        elif kind == "revoke all":
            self._revoke(range(PARTITIONS))
        elif kind == "takeover":
            self._harness.revoke(self._random.choice(self._relay_ids))
            self._add_relay()
        else:
            self._add_relay()

    def _revoke(self, partition_nos: Sequence[int]) -> None:
        """End leases as `erase` and `redirect` do: in one transaction, and in the relays' lock order."""
        with self._harness.engine.begin() as connection:
            for number in partition_nos:
                connection.exec_driver_sql(
                    "UPDATE pillarbox_partition SET owner = '', token = token + 1, in_flight_max_id = 0"
                    f" WHERE partition_no = {number}"
                )

    def _wait_for_receipts(self, count: int) -> None:
        """Also return if there are too many duplicates, because the receipts may then never be written."""
        wait_until(
            lambda: self._count("pillarbox_receipt") >= count or self._has_too_many_duplicates(), TIMEOUT, interval=0.05
        )

    def _has_too_many_duplicates(self) -> bool:
        return self._count("pillarbox_broker_message") > EVENTS + self._max_duplicates

    def _count(self, table: str) -> int:
        with self._harness.engine.connect() as connection:
            return int(connection.exec_driver_sql(f"SELECT COUNT(*) FROM {table}").scalar_one())

    def _find_violations(self) -> Iterator[str]:
        if self._has_too_many_duplicates():
            yield f"more than {self._max_duplicates} duplicates, and {self._count('pillarbox_receipt')} events are sent"
            return

        with self._harness.engine.connect() as connection:
            sql = "SELECT payload FROM pillarbox_broker_message ORDER BY partition_id, message_offset"
            numbers = [int(bytes(payload)) for payload in connection.exec_driver_sql(sql).scalars()]

        first_arrivals = defaultdict(list)
        for number in dict.fromkeys(numbers):
            first_arrivals[number % KEYS].append(number)

        for key in range(KEYS):
            if first_arrivals[key] != list(range(key, EVENTS, KEYS)):
                yield f"lost or out of order in k{key}: {first_arrivals[key]}"
