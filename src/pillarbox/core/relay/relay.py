"""The relay's public interface. ``runner.py`` implements it, and ``loop.py`` has the steps of a batch."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass
from typing import Self

from pillarbox.support.config.relay import RelaySettings
from pillarbox.support.process.health import Health


class Relay(ABC):
    """Publishes committed events to the broker, at least once and in order for each destination and ordering key.

    Create a relay with `pillarbox.relay_for`. Several relays can run on the same outbox, in which case they
    divide its partitions among themselves.

    Attributes:
        settings: The relay's settings.
        stats: Counters of what the relay has done since it started.

    Example:
        Run a relay on a background thread of your application:

            relay = relay_for(engine, "kafka://localhost:9092")
            with relay.running():
                serve_requests()
    """

    settings: RelaySettings
    stats: RelayStats

    @abstractmethod
    def run(
        self, *, until_empty: bool = False, outage_timeout: float | None = None, restart_on_any_error: bool = False
    ) -> None:
        """Publish events on the calling thread until `stop` is called.

        This runs a standalone relay, at full speed. In a process that serves requests, use `running` instead.

        The relay waits if the broker or the database is unavailable, if access is denied, or if the outbox tables do
        not exist yet. Meanwhile the relay logs what is missing, and `health` reports that it is not ready. After an
        unexpected error, the relay logs the error and restarts its loop.

        The outbox records which broker it publishes to. If the relay is configured for another broker, it does not
        publish until you run ``pillarbox switch-broker``.

        Args:
            until_empty: Return as soon as no event is ready to be published. The relay still waits for an outage of
                any of its brokers to end, but raises all other errors, such as denied access and missing tables.
                Messages for which the relay has no broker stay in the outbox. It does not prune old events.
                Defaults to False.
            outage_timeout: The maximum number of seconds to wait for an unavailable broker or database. If it is set,
                the relay also raises unexpected errors instead of restarting. Defaults to waiting indefinitely.
            restart_on_any_error: Also restart after an error that waiting cannot resolve, instead of raising it.
                ``pillarbox relay`` does this if it serves several outboxes. Defaults to False.

        Raises:
            BrokerUnavailableError: The broker was unavailable for ``outage_timeout`` seconds (PB-005).
            DatabaseUnavailableError: The database was unavailable for ``outage_timeout`` seconds (PB-004).
            DeadlineExceededError: ``until_empty`` is set, and the relay has had no partition for ``outage_timeout``
                plus one lease (PB-075).
            BrokerMismatchError: ``until_empty`` is set and the outbox is recorded as using another broker (PB-155).
            PillarboxError: An error that waiting cannot resolve, such as an invalid URL, a missing client library or
                a duplicate relay ID.

        Example:
            Publish the backlog from a scheduled job:

                relay_for(engine, "kafka://localhost:9092").run(until_empty=True, outage_timeout=30)
        """

    @abstractmethod
    def running(self) -> AbstractContextManager[Self]:
        """Run the relay on a background thread for the duration of a ``with`` block.

        This runs an embedded relay, which uses about a quarter of a core so that it does not slow down requests. It
        waits on standby while another embedded relay or a standalone relay publishes.

        Leaving the block stops the relay and waits for the batches in flight, unless a server is unavailable.

        Returns:
            A context manager that yields the relay itself.

        Raises:
            UsedAfterForkError: The relay was created in another process (PB-028).

        Example:
            with relay_for(engine, "amqp://localhost/").running() as relay:
                serve_requests()
        """

    @abstractmethod
    def stop(self) -> None:
        """Ask the relay to stop, and return immediately.

        The relay does not start a new batch, and waits up to ``settings.broker_timeout`` for the batches in flight.
        This method is safe to call from signal handlers and other threads.

        Example:
            signal.signal(signal.SIGTERM, lambda *_: relay.stop())
            relay.run()
        """

    @abstractmethod
    def wake(self) -> None:
        """Make the relay check for new events now instead of at its next poll. Safe to call from any thread.

        Raises:
            UsedAfterForkError: The relay was created in another process (PB-028).

        Example:
            session.commit()
            relay.wake()
        """

    @abstractmethod
    def health(self) -> Health:
        """Report the relay's liveness and readiness. This contacts no server and is safe to call from any thread.

        Returns:
            Whether the relay is live and ready, and if not, why.

        Raises:
            UsedAfterForkError: The relay was created in another process (PB-028).

        Example:
            status_code = 200 if relay.health().ready else 503
        """

    @property
    @abstractmethod
    def broker_reachable(self) -> bool:
        """False while the broker for events or a broker for tasks has an outage, until it answers again."""


@dataclass(slots=True)
class RelayStats:
    """Counts what a relay has done since it started. The counters are safe to read from any thread.

    Attributes:
        submitted: Deliveries passed to the publisher.
        sent: Deliveries that the broker confirmed and the relay recorded as sent.
        retried: Deliveries scheduled for a retry.
        dead: Deliveries that became dead letters.
        unknown: Deliveries that were published, but that the broker neither confirmed nor rejected.
        fenced: Outcomes that were not recorded because the relay no longer owned the partition. These events stay in
            the outbox.
        unrecorded: Outcomes that could not be recorded before the lease ended. These events are published again.
        came_due: How often retries or scheduled events of a partition became due and were queued. Events that were
            queued together count as one.
        outages: Outages of the broker or of a destination.
        database_errors: Database calls that failed.
        restarts: Restarts of the loop after an error.
        renewed: Lease renewals.
        held: Deliveries that had to wait for a failed event with the same key, or for an unavailable destination.
        not_held: Failed deliveries that did not block later events because ``keep_order`` is False.
        vanished: Deliveries whose row another program deleted while the relay held the lease, before the relay could
            record the outcome.
        stragglers: How often an unsent row was found below the low watermark, the row ID where reads normally start.
        partitions: The number of partitions that the relay owns now.
        acquired: Partitions acquired.
        released: Partitions released.
        revoked: Partitions that the relay stopped using without releasing them, for example after a takeover or a
            switch to Debezium.
        crashes_seen: Partitions taken over from a relay that crashed with events in flight.
        pruned: Old events that this relay has deleted.

    Example:
        relay.run(until_empty=True)
        print(relay.stats.sent)
    """

    submitted: int = 0
    sent: int = 0
    retried: int = 0
    dead: int = 0
    unknown: int = 0
    fenced: int = 0
    unrecorded: int = 0
    came_due: int = 0
    outages: int = 0
    database_errors: int = 0
    restarts: int = 0
    renewed: int = 0
    held: int = 0
    not_held: int = 0
    vanished: int = 0
    stragglers: int = 0
    partitions: int = 0
    acquired: int = 0
    released: int = 0
    revoked: int = 0
    crashes_seen: int = 0
    pruned: int = 0

    def as_dict(self) -> dict[str, int]:
        """Copy the counters.

        Returns:
            Each counter's value by name.
        """
        return asdict(self)
