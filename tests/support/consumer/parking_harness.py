"""A parking worker with a real database and a fake clock. The test plays the polling thread and the workers."""

from collections.abc import Callable
from typing import Any, TypeVar
from uuid import uuid4

from sqlalchemy import Connection, Engine, select

from pillarbox import FailurePolicy
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.parking.claiming import HoldClaimer
from pillarbox.core.consumer.parking.worker import ParkingWorker
from pillarbox.core.consumer.reporting.error_reporting import DatabaseOutage
from pillarbox.core.consumer.scheduling.jobs import Job, WorkerResult
from pillarbox.core.consumer.transactions.inbox_connection import InboxConnection
from pillarbox.core.consumer.transactions.own_statements import OwnStatements
from pillarbox.core.inbox.sql.claims import Claimant
from pillarbox.db.schema import inbox_event, inbox_hold, inbox_parked
from tests.support.consumer.queue_harness import QueueHarness

T = TypeVar("T")

LONGEST_BACKOFF_SECONDS = 20


class UnreliableConnection(OwnStatements):
    """Raises or calls each of its attributes once, when the next transaction reaches that point."""

    error_before_commit: Exception | None = None
    error_after_commit: Exception | None = None
    after_commit: Callable[[], object] | None = None
    before_write: Callable[[], object] | None = None

    def write(self, work: Callable[[Connection], T]) -> T:
        def work_and_fail(connection: Connection) -> T:
            result = work(connection)
            self._reach("error_before_commit")
            return result

        self._reach("before_write")
        result = super().write(work_and_fail)
        self._reach("after_commit")
        self._reach("error_after_commit")
        return result

    def _reach(self, point: str) -> None:
        action = vars(self).pop(point, None)
        if isinstance(action, Exception):
            raise action
        if action:
            action()


class UnreliableCallbackConnection(InboxConnection):
    """Raises ``error_before_commit`` once."""

    error_before_commit: Exception | None = None

    def commit(self) -> None:
        if error := vars(self).pop("error_before_commit", None):
            raise error
        super().commit()


class ParkingHarness:
    """One process of a consumer. The key of an event is the first letter of its ID, so "a2" follows "a1".

    Args:
        has_leases: Whether the broker has leases, so that handlers without a transaction need only screening.
    """

    def __init__(
        self, engine: Engine, *, atomic: bool = True, has_leases: bool = False, failures: FailurePolicy | None = None
    ) -> None:
        queue_harness = QueueHarness(atomic=atomic, failures=failures)
        self.engine = engine
        self.context = queue_harness.context
        self.clock = queue_harness.clock
        self.queue = queue_harness.queue
        self.workflow = queue_harness.work
        if has_leases:
            self.workflow.quick_handlers.is_leased = lambda _: True

        self.inbox = UnreliableConnection(InboxConnection(engine))
        self.callback_inbox = UnreliableCallbackConnection(engine)
        self.outage = DatabaseOutage("stock", self.clock.monotonic)
        skip_locked = engine.dialect.name != "sqlite"
        self.claimant = Claimant("stock", ["orders", "audit"], uuid4().hex, lease=3600, skip_locked=skip_locked)
        self.claimer = HoldClaimer(self.context, self.claimant, self.queue, self.outage)
        self.worker = ParkingWorker(
            self.context, self.claimant, self.claimer, self.queue, self.outage, self._run_callback
        )

        self.running: dict[str, Job] = {}
        self._acknowledged: list[str] = []

    def _run_callback(self, work: Callable[[InboxConnection], T]) -> T:
        return work(self.callback_inbox)

    def close(self) -> None:
        self.inbox.close()
        self.callback_inbox.close()

    def receive(
        self, *event_ids: str, source: str = "orders", is_ordered: bool = True, claim_first: bool = False
    ) -> None:
        for event_id in event_ids:
            key = event_id[0] if is_ordered else None
            message = IncomingMessage(source, {"id": event_id}, b"", key, None, redelivered=False)
            self.queue.put([message], claim_first=claim_first)

    def start(self) -> list[str]:
        """Start all handlers that may run, and return the sorted IDs of their events."""
        jobs = [job for jobs in iter(lambda: self.queue.take(lambda: None), []) for job in jobs]
        self.running |= {job.event_id: job for job in jobs}
        return sorted(job.event_id for job in jobs)

    def end(self, event_id: str, outcome: WorkerResult) -> None:
        """Report the outcome of an event that is running or can start."""
        self.start()
        self.queue.settle([(self.running.pop(event_id), outcome)])

    def work(self) -> None:
        """Run one round of the parking worker."""
        self.worker.work(self.inbox)

    def work_later(self) -> None:
        """Run a round after the backoff for any earlier error."""
        self.clock.advance(LONGEST_BACKOFF_SECONDS)
        self.work()

    def stop(self) -> None:
        self.queue.close()
        self.worker.finish(self.inbox)

    def write(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function of the inbox for this consumer, as a handler or another process would."""
        with self.engine.begin() as connection:
            return function(connection, "stock", *arguments)

    def acknowledged(self) -> list[str]:
        self._acknowledged += [message.headers["id"] for message in self.queue.take_finished()]
        return sorted(self._acknowledged)

    def recorded(self) -> list[str]:
        with self.engine.connect() as connection:
            return sorted(connection.scalars(select(inbox_event.c.event_id).filter_by(consumer="stock")))

    def parked(self) -> list[str]:
        """Return the ID, state and attempts of each event, such as "a1 RETRY 2", by key and then by position."""
        query = select(inbox_parked).filter_by(consumer="stock")
        with self.engine.connect() as connection:
            rows = connection.execute(query.order_by(inbox_parked.c.message_key, inbox_parked.c.key_position))
            return [f"{row.event_id} {row.state} {row.attempts}" for row in rows]

    def holds(self) -> list[Any]:
        with self.engine.connect() as connection:
            return list(connection.execute(select(inbox_hold).filter_by(consumer="stock")))
