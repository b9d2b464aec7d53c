"""Collect the data for a reconciliation, which compares the outbox, the business table, the broker and the inboxes.

These systems are read in that order. Each event ID that is found is saved as an `Observation` in a scratch SQLite file.
To apply an event means to process it in a consumer.

A source is anything that is read separately: the outbox, a topic, a user's query, or a part of an inbox. Each source
has its own checkpoint, so an interrupted run can be resumed. A system that could not be read completely is left out of
the `Expectations`, and no event is reported as missing from it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection

from pillarbox.brokers.consuming import TopicReader
from pillarbox.core.inbox.sql import event_types, heartbeats
from pillarbox.db import clock
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.sql import events
from pillarbox.db.sql.audit_log import read_responses
from pillarbox.db.sql.deliveries import DeliveryState, read_deliveries, read_oldest_published
from pillarbox.db.sql.events import EventFilter, EventRow
from pillarbox.db.sql.states import STATE_NAMES
from pillarbox.errors import SourceMissingError
from pillarbox.events.destination import Destination, is_task
from pillarbox.ops.search.find import TimeOrAge
from pillarbox.ops.search.reconcile.classify import ConsumerState, Expectations, TopicState
from pillarbox.ops.search.reconcile.consumers import ConsumerRecords, ConsumerScope, join_names
from pillarbox.ops.search.reconcile.sql.scratch import Observation, Route, ScratchStore
from pillarbox.ops.search.reconcile.sql.user_query import stream_event_ids
from pillarbox.ops.sql import inbox, parked_health
from pillarbox.ops.sql.systems import BROKER, NO_INBOX, Gap, InboxAccess, OutboxAccess, Systems, record_failure

_TIME_MARGIN: Final = timedelta(seconds=60)
"""Business rows precede their events and clocks differ, so other systems are read from this long before `since`."""

_SAMPLE_SIZE: Final = 500
"""How many of the newest events, and how many of the oldest, are sampled to find the outbox's topics and consumers.

The sample is needed because the period to compare may have no events, for example after a restore.
"""

_MAX_RETIREMENTS: Final = 1_000
_FINISHED: Final = True  # the checkpoint of a source that was read completely

_Batches = Iterator[tuple[Sequence[Observation], object]]
"""Batches of observations. Each comes with a checkpoint, which is where reading continues after that batch."""


@dataclass(frozen=True, slots=True)
class Scope:
    """The options of a reconciliation.

    Attributes:
        since: The start of the period to compare.
        business: A query on the business tables whose first column is an event ID.
        applied: For each consumer, a query on the tables that its handler writes. The first column is an event ID.
        topics: Topics to read in addition to those that the outbox has published to.
        grace: The number of seconds that a consumer may take to apply an event.
        outboxes: The names of the outboxes to check, which must have the same broker. Defaults to all.
    """

    since: TimeOrAge = timedelta(hours=1)
    business: str | None = None
    applied: Mapping[str, str] = field(default_factory=dict)
    topics: tuple[str, ...] = ()
    grace: float = 60.0
    outboxes: tuple[str, ...] = ()


@dataclass
class Collector:
    """Reads all systems once. An error from an outbox is raised. Anything else that cannot be checked is a `Gap`.

    Args:
        outboxes: The outboxes to check.
        since: The start of the period, by the clock of the first outbox's database.
        on_progress: Receives the number of rows that this run has read so far.

    Attributes:
        gaps: The systems that could not be read.
        unchecked: The published events that may be missing from a consumer, although its inbox was read.
        unknown_consumers: The consumers that the user named, but that are in no inbox.
    """

    systems: Systems
    outboxes: Sequence[OutboxAccess]
    scope: Scope
    store: ScratchStore
    since: datetime
    on_progress: Callable[[int], None]

    def __post_init__(self) -> None:
        self.gaps = list(self.systems.unavailable)
        self.unchecked: list[Gap] = []
        self.unknown_consumers: list[str] = []
        self._outbox = self.outboxes[0]  # Its clock and its broker apply to all outboxes.
        self._rows_read = 0

    def collect(self, row_ids: Mapping[str, range], started_at: float) -> Expectations:
        """Store the events with these row IDs and the contents of the other systems. `started_at` is a Unix time."""
        broker = self._outbox.broker
        sample: list[EventRow] = []
        for outbox in self.outboxes:
            size = max(_SAMPLE_SIZE // len(self.outboxes), 20)
            sample += outbox.transactions.read(partial(_read_sample, below=row_ids[outbox.name].stop, size=size))

        with nullcontext(broker) if isinstance(broker, Gap) else broker() as reader:
            topic_of = partial(_find_topic, reader)
            for outbox in self.outboxes:
                self._read_outbox(outbox, row_ids[outbox.name], topic_of)

            business_was_read = self._read_business_rows()
            topics = self._read_topics(reader, {destination for event in sample for destination in event.destinations})

        records = self._read_inboxes([event.event_id for event in sample])
        self.store.replace_task_ids()
        consumers = self._decide_expected_events(records)
        business_matches = self.store.matching_routes("business") if business_was_read else []
        if business_was_read and not business_matches:
            self.gaps.append(Gap("business", "the query returns no event from this period"))

        return Expectations(
            in_flight_after=started_at - self.scope.grace,
            pruned_before=max(outbox.transactions.read(self._read_pruned_before) for outbox in self.outboxes),
            topics=topics,
            consumers=consumers,
            business_types={(match.route.event_type, match.route.routing_key) for match in business_matches},
            unrelated_consumers={
                name for name, state in consumers.items() if not (records[name].uses_outbox or state.routes)
            },
            task_workers=_find_task_workers(records, consumers, sample),
        )

    # The outbox and the user's queries

    def _read_outbox(self, outbox: OutboxAccess, row_ids: range, topic_of: Callable[[Destination], str]) -> None:
        def read_window(connection: Connection, window: range) -> list[Observation]:
            rows = events.search_window(connection, EventFilter(since=self.since), window, len(window), ascending=True)
            self.store.save_task_ids(events.read_task_ids(connection, rows))
            deliveries = read_deliveries(connection, rows)
            return [_observe_delivery(delivery, topic_of(delivery.destination)) for delivery in deliveries]

        def read_batches(first_id: int | None) -> _Batches:
            remaining = range(first_id or row_ids.start, row_ids.stop)
            for next_id, observations in events.scan_oldest_first(outbox.transactions, remaining, read_window):
                yield observations, next_id

        self._read_resumable(f"outbox {outbox.name}", read_batches)

    def _read_pruned_before(self, connection: Connection) -> float:
        """Return the Unix time before which events may have been pruned.

        This is the start of the retention period. If the table shows that pruning has gone further, for example with a
        shorter `--keep`, it is the time of the oldest published event that remains.
        """
        pruned_until = 0.0
        oldest = read_oldest_published(connection)
        if oldest:
            row_id, oldest_time = oldest
            if row_id > 1:  # If row 1 still exists, nothing has been pruned.
                pruned_until = oldest_time.timestamp()

        return max(pruned_until, clock.read(connection).timestamp() - self._outbox.keep)

    def _read_business_rows(self) -> bool:
        if self.scope.business is None:
            self.gaps.append(Gap("business", "no query was given (--business SQL)"))
            return False

        with record_failure("business", self.gaps):
            for outbox in self.outboxes:
                self._run_user_query(
                    outbox.transactions,
                    self.scope.business,
                    system="business",
                    name="",
                    source=f"business {outbox.name}",
                )
            return True

        return False

    def _run_user_query(self, transactions: Transactions, sql: str, system: str, name: str, source: str) -> None:
        """Store the rows of a user's query. Such a query cannot be resumed, so it starts again if interrupted."""
        if self.store.read_checkpoint(source) is _FINISHED:
            return

        since = self._compute_start_time(transactions)

        def save(event_ids: list[str]) -> None:
            observations = [Observation(event_id, system, name, detail=source) for event_id in event_ids]
            self._save(source, "started", observations)

        def run(connection: Connection) -> None:
            if self.store.read_checkpoint(source):
                self.store.delete_observations(system, source)
            stream_event_ids(connection, sql, since, save)

        transactions.read(run)
        self.store.save(source, _FINISHED)

    # The broker

    def _read_topics(self, reader: TopicReader | Gap, sampled: set[Destination]) -> dict[str, TopicState]:
        receipt_offsets = self.store.lowest_offsets()
        all_required = {*receipt_offsets, *self.scope.topics}
        required = {name for name in all_required if not is_task(name)}
        event_destinations = {destination for destination in sampled if not is_task(destination.name)}

        if required != all_required:
            self.gaps.append(Gap("the brokers of tasks", "they cannot be searched; only @once shows what has run"))
        if sampled and not (required or event_destinations):  # The outbox has only tasks.
            return {}
        if isinstance(reader, Gap):
            self.gaps.append(reader)
            return {}

        topics = {}
        names = {*required, *map(reader.topic_of, event_destinations)}
        if not names:
            self.gaps.append(Gap(BROKER, "the outbox has no topics to read (--topic NAME)"))

        with record_failure(BROKER, self.gaps):
            for name in sorted(names):
                try:
                    topics[name] = self._read_topic(reader, name, receipt_offsets.get(name, {}))
                except SourceMissingError as error:
                    self.gaps.append(Gap(f"topic {name}", error.message, failed=name in required))

        return topics

    def _read_topic(self, reader: TopicReader, topic: str, receipt_offsets: Mapping[int, int | None]) -> TopicState:
        def offsets_to_read() -> dict[int, range]:
            # Record timestamps come from a relay's clock, which may be wrong. The outbox's receipts (records of
            # published events) contain offsets. If a receipt has a lower offset than the search by timestamp
            # finds, start at the receipt's offset.
            retained = reader.offsets(topic)
            wanted = reader.offsets(topic, self.since - _TIME_MARGIN)
            for partition, offsets in wanted.items():
                lowest = receipt_offsets.get(partition)
                if lowest is not None:
                    start = max(retained[partition].start, min(offsets.start, lowest))
                    wanted[partition] = range(start, offsets.stop)

            return wanted

        def read_batches(checkpoint: list[list[int]] | None) -> _Batches:
            if checkpoint is None:
                remaining = offsets_to_read()
            else:
                remaining = {partition: range(next_offset, end) for partition, next_offset, end in checkpoint}

            for batch in reader.read(topic, dict(remaining)):
                observations = []
                for record in batch:
                    remaining[record.partition] = range(record.offset + 1, remaining[record.partition].stop)
                    if record.event_id:
                        observation = Observation(
                            event_id=record.event_id,
                            system="broker",
                            name=topic,
                            at=record.at,
                            partition=record.partition,
                            offset=record.offset,
                        )
                        observations.append(observation)

                yield observations, [[number, offsets.start, offsets.stop] for number, offsets in remaining.items()]

        self._read_resumable(f"topic {topic}", read_batches)
        retained = reader.offsets(topic)  # after reading, because retention may have removed records in the meantime
        expired_before = _read_expired_before(reader, topic, retained) if receipt_offsets else 0.0
        return TopicState(retained, reader.is_compacted(topic), expired_before)

    # The inboxes

    def _read_inboxes(self, sample_ids: Sequence[str]) -> dict[str, ConsumerRecords]:
        """Return the consumers that were read completely."""
        records: dict[str, ConsumerRecords] = defaultdict(ConsumerRecords)
        databases_by_consumer: dict[str, list[InboxAccess]] = {}
        has_inbox: list[bool] = []  # One item for each database that responded.
        for database in self.systems.inboxes:
            with record_failure(f"inbox {database.name}", self.gaps):
                consumers = self._read_inbox(database, sample_ids)
                has_inbox.append(consumers is not None)
                for name, in_this_inbox in (consumers or {}).items():
                    records[name].event_types |= in_this_inbox.event_types
                    records[name].heartbeats += in_this_inbox.heartbeats
                    if in_this_inbox.uses_outbox:
                        records[name].uses_outbox = True
                    databases_by_consumer.setdefault(name, []).append(database)

        # The user may have named a consumer that was not found. If every database has responded, that consumer has no
        # inbox records, so it counts as completely read.
        if len(has_inbox) == len(self.systems.inboxes):
            if any(has_inbox):
                self.unknown_consumers = [name for name in self.systems.consumers if name not in records]
                for name in self.systems.consumers:
                    records[name].uses_outbox = True
            if not records:
                self.gaps.append(NO_INBOX)

        for name, sql in self.scope.applied.items():
            # Run the query in the databases that have the consumer's inbox records, or else in the last database.
            last = (self.systems.inboxes or [self._outbox])[-1]
            readers: Sequence[InboxAccess | OutboxAccess] = databases_by_consumer.get(name, ()) or (last,)
            with record_failure(f"the query of {name}", self.gaps):
                for reader in readers:
                    source = f"applied {name} {reader.name}"
                    self._run_user_query(reader.transactions, sql, system="applied", name=name, source=source)

        return records

    def _read_inbox(self, database: InboxAccess, sample_ids: Sequence[str]) -> dict[str, ConsumerRecords] | None:
        consumers = database.transactions.read(partial(inbox.list_consumers, optional=database.optional))
        if consumers is None:
            return None

        records = {}
        for name in filter(self.systems.includes_consumer, consumers):
            # Read the parked events first, because an event gets its inbox record before it is removed from them.
            self._read_parked(database, name)
            self._read_inbox_records(database, name)

            handled_types = database.transactions.read(partial(event_types.read_handled, consumer=name))
            beats = database.transactions.read(partial(heartbeats.read, consumer=name))
            applied_sample = partial(inbox.has_applied_any, consumer=name, event_ids=sample_ids)
            uses_outbox = name in self.systems.consumers or not sample_ids or database.transactions.read(applied_sample)
            records[name] = ConsumerRecords(event_types=handled_types, heartbeats=beats, uses_outbox=uses_outbox)

        for state in inbox.IN_DOUBT_STATES:
            self._read_effects(database, state)

        return records

    def _read_parked(self, database: InboxAccess, consumer: str) -> None:
        since = self._compute_start_time(database.transactions)
        read_page = partial(parked_health.read_page, consumer=consumer)

        def read_batches(after: str | None) -> _Batches:
            while page := database.transactions.read(partial(read_page, after=after or "")):
                after = page[-1].event_id
                yield [_observe_parked(row) for row in page if row.parked_at >= since], after

        self._read_resumable(f"unfinished events of {consumer} in {database.name}", read_batches)

    def _read_inbox_records(self, database: InboxAccess, consumer: str) -> None:
        scan = partial(inbox.scan_records, consumer=consumer, since=self._compute_start_time(database.transactions))

        def read_batches(after: str | None) -> _Batches:
            after = after or ""
            while after is not None:
                records, after = database.transactions.read(partial(scan, after=after))
                observations = [Observation(event_id, "inbox", consumer, at.timestamp()) for event_id, at in records]
                yield observations, after or _FINISHED

        self._read_resumable(f"records of {consumer} in {database.name}", read_batches)

    def _read_effects(self, database: InboxAccess, state: str) -> None:
        """Store the effects that are in this state.

        Effects that were "started" less than `Scope.grace` seconds ago are omitted, because they may still be running.
        """
        grace_start = database.transactions.read(clock.read) - timedelta(seconds=self.scope.grace)
        read_page = partial(inbox.read_effects_page, state=state)

        def read_batches(checkpoint: tuple[float, str] | None) -> _Batches:
            since, after = checkpoint or (self._compute_start_time(database.transactions).timestamp(), "")
            while True:
                read = partial(read_page, since=datetime.fromtimestamp(since, UTC), after=after)
                page = database.transactions.read(read)
                if not page:
                    return

                since = page[-1].started_at.timestamp()
                after = page[-1].effect_id
                observations = []
                for effect in page:
                    may_be_running = state == "started" and effect.started_at > grace_start
                    if not may_be_running and self.systems.includes_consumer(effect.consumer):
                        observations.append(_observe_effect(effect))
                yield observations, (since, after)

        self._read_resumable(f"{state} effects in {database.name}", read_batches)

    def _decide_expected_events(self, records: Mapping[str, ConsumerRecords]) -> dict[str, ConsumerState]:
        """Work out which events each consumer should apply, and add the undecided events to `unchecked`."""
        if not records:
            return {}

        all_matches = sorted(self.store.matching_routes("inbox"), key=lambda match: match.last_sent_at or 0.0)
        parked_matches = self.store.matching_routes("parked")
        published = self.store.published_routes()
        retired = self._read_retired_names()
        unread_routes = {route for route in published if route.topic not in retired}

        consumers = {}
        for name in sorted(records):
            matches = [match for match in all_matches if match.name == name]
            applied = {match.route for match in matches}
            parked = {match.route for match in parked_matches if match.name == name}
            scope = ConsumerScope(name, records[name], self.systems.consumers.get(name, ()), applied, parked)

            # For each topic and partition: when the newest event that the consumer has applied was published.
            caught_up_to = {(match.route.topic, match.partition): match.last_sent_at or 0.0 for match in matches}
            expected_routes = {route for route in published | applied if scope.expects(route)}
            consumers[name] = ConsumerState(expected_routes, caught_up_to)

            # A queue can have tasks with and without @once, so each task's type needs its own evidence.
            read_topics = {route.topic for route in published if scope.receives(route) and not is_task(route.topic)}
            unread_routes = {route for route in unread_routes - expected_routes if route.topic not in read_topics}

            is_retired = name in retired and not records[name].heartbeats
            reasons = [] if is_retired else scope.describe_unchecked(published)
            if reasons:
                self.unchecked += [Gap(f"consumer {name}", reason) for reason in reasons]
            elif not consumers[name].routes:
                self.gaps.append(Gap(f"consumer {name}", scope.describe_no_events()))

        if not self.systems.consumers:
            self._report_unread_routes(unread_routes)

        return consumers

    def _report_unread_routes(self, routes: set[Route]) -> None:
        tasks = {f"{route.event_type} in {route.topic}" for route in routes if is_task(route.topic)}
        if tasks:
            reason = 'no record of @once was found; only if a task has @once("NAME"), pass --consumer NAME=TASK'
            self.unchecked.append(Gap(f"the tasks {join_names(tasks)}", reason))

        topics = {route.topic for route in routes if not is_task(route.topic)}
        if topics:
            reason = (
                "no consumer was found; add its database (--inbox URL)."
                " If it has no records there, also pass --consumer NAME=DESTINATION"
            )
            self.unchecked.append(Gap(f"the events in {join_names(topics)}", reason))

    def _read_retired_names(self) -> set[str]:
        responses = self._outbox.transactions.read(partial(read_responses, limit=_MAX_RETIREMENTS))
        return {response.retired_name for response in responses if response.retired_name}

    # Checkpoints

    def _compute_start_time(self, transactions: Transactions) -> datetime:
        """Return the time from which another database's rows are read, adjusted to that database's clock."""
        clock_offset = transactions.read(clock.read) - self._outbox.transactions.read(clock.read)
        return self.since + clock_offset - _TIME_MARGIN

    def _read_resumable(self, source: str, read_batches: Callable[[Any], _Batches]) -> None:
        checkpoint = self.store.read_checkpoint(source)
        if checkpoint is _FINISHED:
            return

        for observations, next_checkpoint in read_batches(checkpoint):
            self._save(source, next_checkpoint, observations)
        self.store.save(source, _FINISHED)

    def _save(self, source: str, checkpoint: object, observations: Sequence[Observation]) -> None:
        self.store.save(source, checkpoint, observations)
        self._rows_read += len(observations)
        self.on_progress(self._rows_read)


def _find_topic(reader: TopicReader | Gap, destination: Destination) -> str:
    if isinstance(reader, Gap) or is_task(destination.name):
        return destination.name
    return reader.topic_of(destination)


def _find_task_workers(
    records: Mapping[str, ConsumerRecords], consumers: Mapping[str, ConsumerState], sample: Sequence[EventRow]
) -> set[str]:
    """Return the names that `@once` has probably recorded: in an outbox with tasks, those that expect no event."""
    if not any(is_task(destination.name) for event in sample for destination in event.destinations):
        return set()

    return {
        name
        for name, state in consumers.items()
        if not records[name].event_types and all(is_task(route.topic) for route in state.routes)
    }


def _read_sample(connection: Connection, below: int, size: int) -> list[EventRow]:
    search = partial(events.search_window, connection, EventFilter(), range(below), size)
    return [*search(), *search(ascending=True)]


def _read_expired_before(reader: TopicReader, topic: str, retained: Mapping[int, range]) -> float:
    """Return the Unix time before which retention may have removed records. Used for receipts without an offset."""
    # NATS numbers its messages from 1, so only a higher first offset shows that records were removed.
    truncated = {partition: offsets[:1] for partition, offsets in retained.items() if offsets.start > 1}
    oldest = {record.partition: record.at for batch in reader.read(topic, truncated) for record in batch}
    return max((oldest.get(partition) or float("inf") for partition in truncated), default=0.0)


def _observe_delivery(delivery: DeliveryState, topic: str) -> Observation:
    # An erased event cannot be requeued, so it is not checked.
    state = "ERASED" if delivery.event.is_erased else delivery.state
    at = delivery.at or delivery.event.recorded_at
    return Observation(
        event_id=delivery.event.event_id,
        system="outbox",
        name=topic,
        at=at.timestamp(),
        partition=delivery.partition or 0,
        offset=delivery.offset,
        state=state,
        destination_no=delivery.destination_no,
        event_type=delivery.event.event_type,
        routing_key=delivery.destination.routing_key or "",
        detail=delivery.error or "",
    )


def _observe_parked(row: parked_health.ParkedRow) -> Observation:
    detail = f"{STATE_NAMES[row.state]} from {row.source}: {row.error}".removesuffix(": ")
    return Observation(row.event_id, "parked", row.consumer, row.parked_at.timestamp(), state=row.state, detail=detail)


def _observe_effect(effect: inbox.EffectRow) -> Observation:
    detail = f"{effect.step}, effect {effect.effect_id}"
    started_at = effect.started_at.timestamp()
    return Observation(effect.event_id, "effect", effect.consumer, started_at, state=effect.state, detail=detail)
