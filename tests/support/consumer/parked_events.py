"""Run the SQL of parking and claiming in one transaction, beside the rows of other consumers."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from uuid import uuid4

from sqlalchemy import Connection, select

from pillarbox.core.inbox.failures import Failure
from pillarbox.core.inbox.sql import parking
from pillarbox.core.inbox.sql.claims import Claimant, ClaimedHold, Release
from pillarbox.core.inbox.sql.holds import InboxHold, lock_holds
from pillarbox.core.inbox.sql.parking import NewEvent
from pillarbox.core.inbox.sql.records import insert_records, start_records
from pillarbox.db.schema import inbox_event, inbox_hold, inbox_parked

KEY, OTHER_KEY, THIRD_KEY = 7, 8, 9
RETRY, DEAD = Failure("broken", 1, delay=600), Failure("broken", 1, delay=None)


def new_event(event_id: str, failure: Failure | None = None, key: int = KEY) -> NewEvent:
    return NewEvent(key, event_id, "orders", "", "k", {}, b"x" * 100, failure)


def ids_of(claimed: ClaimedHold) -> str:
    return "".join(event.event_id for event in claimed.events)


class Process:
    """One process of a consumer. In the arguments and results, each letter of a string is an event ID."""

    def __init__(self, connection: Connection, consumer: str = "stock") -> None:
        self.connection, self.consumer = connection, consumer
        self.claimant = Claimant(consumer, ["orders"], uuid4().hex[:16], lease=3600, skip_locked=False)

    def park(self, event_ids: Iterable[str], failure: Failure | None = None, key: int = KEY) -> parking.ParkResult:
        events = [new_event(event_id, failure, key) for event_id in event_ids]
        return parking.park(self.connection, self.consumer, events)

    def park_and_claim(self, *events: NewEvent) -> set[str]:
        """Ask for a claim on each event, and return the IDs of those that may run."""
        claims = {event.event_id: self.claimant.lease_schedule for event in events}
        return parking.park(self.connection, self.consumer, events, claims).first

    def claim(self, page_size: int = 10, key: int = KEY) -> ClaimedHold:
        """Claim the hold as if it were due. If another process has claimed it, that counts as a crash."""
        (claimed,) = self.claimant.claim(self.connection, [key], lambda _: 0.0, page_size)
        return claimed

    def release(self, *releases: Release) -> set[str]:
        failed_ids, _ = self.claimant.release(self.connection, releases)
        return failed_ids

    def read_hold(self, key: int = KEY) -> InboxHold:
        return lock_holds(self.connection, self.consumer, [key])[key]

    def read_holds(self) -> dict[int, tuple[str, str]]:
        """Return the events of each hold, and whether it is claimed, due, delayed, or stopped by a dead letter."""
        query = select(inbox_parked).where(inbox_parked.c.consumer == self.consumer)
        events = self.connection.execute(query.order_by(inbox_parked.c.key_position)).all()
        keys = self.connection.scalars(select(inbox_hold.c.key_hash).where(inbox_hold.c.consumer == self.consumer))

        holds = {}
        for key, hold in lock_holds(self.connection, self.consumer, keys.all()).items():
            event_ids = "".join(event.event_id for event in events if event.key_hash == key)
            holds[key] = (event_ids, _describe(hold))

        assert {event.key_hash for event in events} <= holds.keys(), "an event has no hold"
        return holds


def _describe(hold: InboxHold) -> str:
    if hold.due_in is None:
        return "stopped"
    if hold.claim:
        return "claimed" if hold.due_in > 0 else "expired"
    return "delayed" if hold.due_in > 1 else "due"


@contextmanager
def beside_other_consumers(connection: Connection) -> Iterator[Process]:
    """Yield a process whose usual keys and event IDs other consumers also have. Their rows must not change."""
    audit, web = Process(connection, "audit"), Process(connection, "web")  # They sort before and after "stock".
    audit.park("dcba", DEAD)
    audit.park("efg", DEAD, key=OTHER_KEY)
    web.park("a", RETRY._replace(delay=0))
    web.park("uvwxy", key=OTHER_KEY)
    web.park("b", key=THIRD_KEY)
    insert_records(connection, audit.consumer, "abcdefg")
    start_records(connection, web.consumer, "abcdefg")

    before = _read_other_consumers(connection)
    yield Process(connection)
    assert _read_other_consumers(connection) == before


def _read_other_consumers(connection: Connection) -> list[Any]:
    rows = list[Any]()
    for table in (inbox_hold, inbox_parked, inbox_event):
        query = select(table).where(table.c.consumer.in_(["audit", "web"]))
        rows += connection.execute(query.order_by(*table.primary_key))
    return rows
