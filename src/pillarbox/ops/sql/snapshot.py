"""A snapshot of an outbox's state (`Facts`), from which `ops/status/diagnose/` derives findings.

All timestamps are in UTC and come from the database's clock.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, NamedTuple

from pillarbox.brokers.partitioning import PartitionCount
from pillarbox.core.inbox.sql.gaps import OpenGaps
from pillarbox.core.retention.consumer_delays import Delay
from pillarbox.db.migrations.revision import OutdatedTables
from pillarbox.db.sql.audit_log import Response
from pillarbox.db.sql.backlog import DestinationBacklog, MinuteStats
from pillarbox.db.sql.incidents import Incident
from pillarbox.db.sql.orphans import Orphans
from pillarbox.db.sql.outbox_state import ScheduledRun
from pillarbox.db.sql.states import StateCounts
from pillarbox.errors import PillarboxError
from pillarbox.ops.sql.consumer_health import ConsumerFacts, ParkedFacts, is_overdue
from pillarbox.ops.sql.findings import Finding
from pillarbox.ops.sql.paused_consumers import PausedConsumer
from pillarbox.ops.sql.publications import PublicationFacts

MAX_UNCONFIRMED_SECONDS: Final = 15 * 60.0
"""How long an event that Debezium publishes may wait for its receipt."""

LATE_SECONDS: Final = 5.0
"""An event that has waited this long is late. The status then includes a finding that explains the delay."""


class RelayFacts(NamedTuple):
    """A registered relay.

    Attributes:
        alive_until: When the registration expires, unless the relay renews it.
        reason: The error that explains `state`. Empty if there is none.
        last_active_at: When the relay last recorded a batch's outcome or renewed a lease. None if it does not own a
            partition.
        cause: The kind of that error, such as "access-denied", if it is known.
        role: "standalone", or for a relay inside an application, "embedded" or "standby".
    """

    relay_id: str
    host: str
    version: str
    started_at: datetime
    alive_until: datetime
    state: str
    state_since: datetime
    reason: str
    partitions: Sequence[int]
    last_active_at: datetime | None
    cause: str | None = None
    role: str = "standalone"


class PartitionFacts(NamedTuple):
    """The state of a partition.

    Attributes:
        owner: The ID of the relay that holds the lease. Empty if the lease has expired.
        crashes: The number of consecutive relay crashes while this partition had events in flight.
        recovery_max_id: An upper bound on the row IDs that were in flight when a relay crashed.
        first_id: The row ID of the first pending event.
        oldest: When the first pending event was added, or when the oldest overdue scheduled event became due,
            whichever is earlier.
        in_flight: Whether the owner has events in flight.
    """

    number: int
    owner: str
    leased_until: datetime
    crashes: int
    recovery_max_id: int
    first_id: int | None
    oldest: datetime | None
    in_flight: bool = False


class HoldFacts(NamedTuple):
    """A group of holds with the same mode and destination.

    `mode` is "backoff" (the event will be retried), "dead" (it is a dead letter), "outage" (the destination is
    unavailable) or "drain" (the hold was released). `keys` is the number of holds. `reason` and `key` are each taken
    from one hold in the group. `cause` is the kind of outage, if there is one.
    """

    mode: str
    destination: str
    keys: int
    since: datetime
    reason: str
    key: str | None
    cause: str | None = None


class FailureGroup(NamedTuple):
    """Deliveries that failed with the same error.

    Attributes:
        state: DEAD, RETRY, or OUTAGE if they are waiting for their destination to recover.
        event_id: An example from the group. None if the events were deleted.
        cause: The kind of failure, as stored in `pillarbox_parked`.
    """

    state: str
    destination: str
    event_type: str
    error: str
    events: int
    keys: int
    since: datetime
    event_id: str | None
    cause: str | None = None


class BlockingSession(NamedTuple):
    """A database session that blocks others. `session` is its ID, or None if the server does not reveal it."""

    session: int | None
    user: str
    seconds: float
    statement: str
    kill_statement: str


class MissedEvents(NamedTuple):
    """Sampled events that a consumer should have received. `since` is the time of the last one that it did receive."""

    destination: str
    events: int
    example_id: str
    since: datetime


class EffectsInDoubt(NamedTuple):
    """The number of a consumer's external calls whose outcome is unknown."""

    consumer: str
    effects: int
    since: datetime
    is_exact: bool = True  # False if there may be more.


class RetentionFacts(NamedTuple):
    """The state of pruning.

    Attributes:
        keep: The retention period of the latest pruner, in seconds.
        error: Why the relay cannot prune. Empty if it can.
        oldest_age: The age in seconds of the oldest published event that could be pruned, if any.
        delays: How far consumers were behind when a pruner last checked.
    """

    keep: float
    error: str
    oldest_age: float | None
    delays: Sequence[Delay] = ()


class Backlog(NamedTuple):
    """The size of an outbox's backlog.

    Attributes:
        states: The number of deliveries by state.
        oldest_age: The age in seconds of the oldest delivery waiting to be published, or None if there is none.
        relays: The number of active relays.
        unowned: The number of partitions without an owner.
        estimated: The states whose counts are estimates.
    """

    states: Mapping[str, int]
    oldest_age: float | None
    relays: int
    unowned: int
    destinations: Sequence[DestinationBacklog] = ()
    estimated: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Facts:
    """Everything that is known about an outbox at the time `now`.

    Attributes:
        has_outbox: False if the database has only an inbox. The facts about the outbox then have their defaults.
        mode: Who publishes the outbox. See `pillarbox.db.modes`.
        orphans: The known orphans, if there are any.
        schemas_without_relay: Other PostgreSQL schemas whose outbox has events, but was never read by a relay.
        stats: The per-minute statistics of the last hour.
        write_rate: The number of events added per second in the last few seconds.
        added_last_hour: The number of events added in the last hour, or None if there are too many to count.
        incidents: The problems that relays have recorded, newest first.
        responses: The operators' responses to findings, newest first.
        destinations: The destinations of recent events, each with a time at which it was already in use.
        consumers: Each consumer on each of its topics or queues, except the retired ones.
        counted_elsewhere: The consumers that `total_counts` omits, because another outbox in a list counts them.
        parked: The parked events of each consumer that has any.
        unconsumed: The destinations to which the broker certainly has no subscription.
        retired: The consumers and destinations that are left out because an operator has retired them.
        broker_problem: Why the broker's view of the consumers is missing or incomplete. Empty if it is complete.
        broker_seconds: How long the query of the broker took.
        broker_schemes: The schemes in the consumers' heartbeats that belong to the configured kind of broker.
        known_destinations: The destinations that have accepted events. They are read only if a destination fails.
        unpruned_inboxes: For each inbox's database, a description of each consumer whose old records are not deleted.
        forced_prune: Whether inbox records were recently pruned with `--force`.
        missed: For each consumer and source that was compared with a sample of events, the events that it lacks.
        misspelled: For each consumer and source that seems to be misspelled, the destination that was probably meant.
        gaps: The deleted messages that consumers have reported, and that are not resolved in their database.
        paused: The consumers that an operator has paused, by name.
        database: The name of the outbox's database. See `wiring.inboxes.InboxDatabase`.
        urls: The URL or placeholder for each database in a suggested command, by the database's name.
        read_only: The names of the consumers' read-only databases. They are asked only if heartbeats are late.
        outdated_tables: The outbox and the inboxes that are older than this release.
        copies: For each database that relays or consumers refuse as a copy, the reason.
        partition_counts: How many partitions of each Kafka topic get keys.
        read_errors: The error for each part that could not be read. Those parts have their default values here.
        unread_inboxes: The names of the databases whose consumers or failures could not be read.
        has_failed_inbox: Whether one of those should be readable. The relay's user is not expected to read the inbox.
    """

    now: datetime
    has_outbox: bool = field(default=True, kw_only=True)
    mode: str = "polling"
    backlog: Backlog | None = None
    relays: Sequence[RelayFacts] = ()
    partitions: Sequence[PartitionFacts] = ()
    holds: Sequence[HoldFacts] = ()
    failures: Sequence[FailureGroup] = ()
    orphans: Orphans | None = None
    publications: Sequence[PublicationFacts] = ()
    # In these two, None means that the server could not list its sessions.
    locks: Sequence[BlockingSession] | None = ()
    handler_blockers: Mapping[str, Sequence[BlockingSession] | None] = field(default_factory=dict)  # by inbox database
    incidents: Sequence[Incident] = ()
    responses: Sequence[Response] = ()
    scheduled_run: ScheduledRun | None = None
    stats: Sequence[MinuteStats] = ()
    write_rate: float = 0.0
    added_last_hour: int | None = None
    parked: Sequence[ParkedFacts] = ()
    effects_in_doubt: Sequence[EffectsInDoubt] = ()
    schemas_without_relay: Sequence[str] = ()
    destinations: Mapping[str, datetime] = field(default_factory=dict)
    consumers: Sequence[ConsumerFacts] = ()
    counted_elsewhere: Sequence[str] = ()
    unconsumed: Sequence[str] = ()
    retired: Sequence[str] = ()
    broker_problem: str = ""
    broker_seconds: float = 0.0
    broker_schemes: Sequence[str] = ()
    known_destinations: Sequence[str] = ()
    retention: RetentionFacts | None = None
    unpruned_inboxes: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    forced_prune: bool = False
    missed: Mapping[tuple[str, str], Sequence[MissedEvents]] = field(default_factory=dict)
    misspelled: Mapping[tuple[str, str], str] = field(default_factory=dict)
    gaps: Sequence[OpenGaps] = ()
    paused: Mapping[str, PausedConsumer] = field(default_factory=dict)
    database: str = ""
    urls: Mapping[str, str] = field(default_factory=dict)
    read_only: Sequence[str] = ()
    outdated_tables: Sequence[OutdatedTables] = ()
    copies: Mapping[str, str] = field(default_factory=dict)
    partition_counts: Mapping[str, PartitionCount] = field(default_factory=dict)
    read_errors: Mapping[str, PillarboxError] = field(default_factory=dict)
    unread_inboxes: Sequence[str] = ()
    has_failed_inbox: bool = False

    def age(self, timestamp: datetime | None) -> float:
        """Return the seconds since `timestamp`, or 0 for None."""
        return 0.0 if timestamp is None else (self.now - timestamp).total_seconds()

    def count(self, *states: str) -> int:
        """Return the number of the relay's deliveries in these states."""
        if not self.backlog:
            return 0
        return sum(self.backlog.states.get(state, 0) for state in states)

    @property
    def relay_counts(self) -> StateCounts:
        if self.backlog is None:
            return StateCounts()
        return StateCounts(
            pending=self.count("READY"),
            retrying=self.count("RETRY"),
            held=self.count("HELD"),
            dead_letters=self.count("DEAD"),
            oldest_age=self.backlog.oldest_age,
        )

    @property
    def total_counts(self) -> StateCounts:
        """The unfinished events of the relay and of all visible consumers. Unknown if a part could not be read."""
        if self.unread_inboxes or (self.has_outbox and self.backlog is None):
            return StateCounts()

        consumers = [consumer for consumer in self.all_consumers if consumer.name not in self.counted_elsewhere]
        total = StateCounts.add_up([self.relay_counts, *(consumer.counts for consumer in consumers)])
        is_lag_unknown = self.broker_problem and any(consumer.in_broker is None for consumer in self.consumers)
        if is_lag_unknown and not total.pending:
            return total._replace(pending=None)
        return total

    @property
    def active_relay_count(self) -> int | None:
        """The number of active relays, or None if they could not be read."""
        return None if "relays" in self.read_errors else len(self.active_relays())

    @property
    def all_consumers(self) -> list[ConsumerFacts]:
        """`consumers`, and those that are known only from their parked events, for example after a rename."""
        known = {(consumer.name, consumer.source) for consumer in self.consumers}
        consumers = list(self.consumers)
        for parked in self.parked:
            for source in sorted({group.source for group in parked.groups}):
                if (parked.consumer, source) not in known:
                    groups = [group for group in parked.groups if group.source == source]
                    consumers.append(ConsumerFacts(parked.consumer, source, parked=groups))
        return consumers

    @property
    def fully_paused(self) -> frozenset[str]:
        """The names of the consumers that are paused in each database that their processes use."""
        return frozenset(name for name, paused in self.paused.items() if not paused.is_partial)

    def active_relays(self) -> list[RelayFacts]:
        """Return the relays whose registration has not expired. Standbys count only while one is about to take over."""
        running = [relay for relay in self.relays if relay.alive_until > self.now]
        return [relay for relay in running if relay.role != "standby"] or running

    def only_consumes(self) -> bool:
        """Return True if no relay is needed: there is no outbox, or there are consumers and it was never used."""
        if not self.has_outbox:
            return True
        may_have_events = self.destinations or self.read_errors or self.scheduled_run
        return bool(self.consumers or self.parked) and not may_have_events

    def is_between_runs(self) -> bool:
        """Return True if a scheduler starts the relay or `pillarbox debezium confirm`, and it is not overdue."""
        if self.mode == "debezium":
            return all(self.age(partition.oldest) <= MAX_UNCONFIRMED_SECONDS for partition in self.partitions)

        run = self.scheduled_run
        return run is not None and not is_overdue(self.age(run.ended_at), run.interval)

    def closed_at(self, cause: str) -> datetime | None:
        """Return when an operator last closed the finding with this cause."""
        times = (row.acted_at for row in self.responses if row.action == "close" and row.cause == cause)
        return max(times, default=None)

    def open_incidents(self, kind: str) -> list[Incident]:
        """Return the incidents of this kind that were reported after an operator last closed their finding."""
        closed_at = self.closed_at(kind)
        incidents = (incident for incident in self.incidents if incident.kind == kind)
        return [incident for incident in incidents if closed_at is None or incident.reported_at > closed_at]


class Diagnosis(NamedTuple):
    """The findings, the most severe first, and the facts from which they were derived."""

    findings: Sequence[Finding]
    facts: Facts
