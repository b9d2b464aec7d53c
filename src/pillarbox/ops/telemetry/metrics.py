"""The Prometheus metrics of relays, outboxes and consumers.

`prometheus_client` is an optional dependency, so this module imports it lazily.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from importlib.metadata import version
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from pillarbox.errors import MissingDependencyError
from pillarbox.ops.telemetry.backlog import BacklogReading
from pillarbox.support.process.health import Health

if TYPE_CHECKING:
    from prometheus_client.core import Metric
    from prometheus_client.registry import Collector

RELAY_COUNTERS: Final[Mapping[str, tuple[str, str]]] = {
    "submitted": ("submitted", "Deliveries passed to the publisher"),
    "sent": ("sent", "Deliveries that the broker confirmed and the relay recorded"),
    "retried": ("retried", "Failed attempts that will be retried"),
    "held": ("held", "Deliveries held behind an earlier event with the same key"),
    "not_held": ("not_held", "Failed deliveries that did not hold later events, because keep_order is false"),
    "dead": ("dead_letters", "Deliveries that became dead letters"),
    "unknown": ("unconfirmed", "Deliveries that the broker neither confirmed nor rejected"),
    "fenced": ("fenced", "Outcomes that were not recorded, because the relay no longer owned the partition"),
    "unrecorded": ("unrecorded", "Outcomes that could not be recorded in time; these deliveries are published again"),
    "came_due": ("due_wakeups", "Times that scheduled events or retries of a partition became ready"),
    "outages": ("outages", "Outages of the broker or of a destination"),
    "database_errors": ("database_errors", "Failed database calls"),
    "restarts": ("restarts", "Restarts of the relay after an error"),
    "renewed": ("lease_renewals", "Lease renewals"),
    "vanished": ("missing_rows", "Deliveries whose rows had been deleted by another program before they were settled"),
    "stragglers": ("below_watermark", "Times that a ready delivery was found below the low watermark"),
    "acquired": ("partitions_acquired", "Partitions acquired"),
    "released": ("partitions_released", "Partitions released"),
    "revoked": ("partitions_revoked", "Partitions that the relay stopped using without releasing them"),
    "crashes_seen": ("crash_recoveries", "Partitions taken over from a relay that crashed with deliveries in flight"),
    "pruned": ("pruned", "Events deleted by the relay's background pruner (retention.by_relay)"),
}
"""Maps each field of `RelayStats` to its metric's name and help text. Exported as `pillarbox_relay_<name>_total`."""

NON_COUNTER_STATS: Final = frozenset({"partitions"})
"""The fields of `RelayStats` that can decrease, and are therefore exported as gauges instead of counters."""

RELAY_GAUGES: Final[Mapping[str, str]] = {
    "live": "1 while the relay's loop is making progress",
    "ready": "1 while the relay is live and can reach the database and the broker",
    "broker_reachable": "0 while the broker is unavailable",
    "database_reachable": "0 while the database is unavailable",
    "partitions_owned": "Partitions that this relay owns",
    "partitions_entitled": "This relay's fair share of the partitions",
    "held_keys": "Keys and destinations that are held in this relay's partitions",
}
"""Exported as `pillarbox_relay_<name>`."""

OUTBOX_GAUGES: Final[Mapping[str, str]] = {
    "events": "Pending, retrying and held events and dead letters of the relay and all consumers, by state",
    "oldest_waiting_seconds": "Age of the oldest waiting event of the relay and all consumers, or 0 if there is none",
    "unsent_deliveries": "Deliveries that the relay has not published, by their state in the outbox",
    "oldest_unsent_seconds": "Age of the oldest delivery that is waiting to be published, or 0 if there is none",
    "holds": "Keys and destinations that are held in the relay, by reason",
    "destination_unsent": "Deliveries that are waiting to be published, by destination",
    "destination_oldest_unsent_seconds": "Age of the oldest of those deliveries, by destination",
    "finding": "Severity of a finding, by cause: 2 is critical, 1 is a warning and 0.5 is a notice",
    "finding_events": "Events affected by the findings, by cause",
    "relays": "Running relays, according to the database",
    "between_runs": "1 if a scheduled relay (--scheduled-every) or debezium confirm is not overdue, else 0",
    "partitions_unowned": "Partitions that no relay owns",
    "refresh_age_seconds": "Time since the outbox metrics were last read from the database",
    "refresh_duration_seconds": "Duration of the last query for the outbox metrics",
}
"""Exported as `pillarbox_outbox_<name>`."""

SUBSCRIPTION_GAUGES: Final[Mapping[str, str]] = {
    "instances": "Running processes of a consumer, according to their heartbeats or else to the broker",
    "lag_events": "The consumer's waiting events: those that are pending, retrying or held",
    "lag_seconds": "How long the oldest of those events has waited at least",
    "ready_events": "The part of the lag that waits only for a worker, and not for a retry, a replay or `resume`",
    "retrying_events": "Events that have failed in the consumer, and wait for their next attempt",
    "held_events": "Events that wait in the consumer behind a failed event of their key",
    "dead_letters": "Dead letters in the consumer's database",
    "handling_seconds": "Duration of the longest handler call in progress, or 0 if there is none",
}
"""Exported as `pillarbox_subscription_<name>` for each consumer and source. An unknown value is omitted."""

CONSUMER_COUNTERS: Final[Mapping[str, str]] = {
    "received": "Messages that the broker delivered",
    "applied": "Events whose handlers ran and committed",
    "duplicates": "Events that were already in the inbox",
    "unhandled": "Events that were dropped because they have no handler",
    "dropped": "Kafka tombstones, and messages dropped because of on_error, on_malformed or on_newer_version",
    "dead": "Messages that became dead letters",
    "revoked": "Unfinished messages that the broker revoked and will redeliver",
    "acknowledged": "Messages acknowledged to the broker",
    "retried": "Failed attempts that will be retried",
    "held": "Events that were held behind an earlier event of their key",
    "database_unavailable": "Times that the consumer waited for an unavailable database",
    "broker_errors": "Failed broker calls",
    "batches_split": "Batches that failed and were processed again one event at a time",
    "timeouts": "Handlers that were interrupted by a timeout",
}
"""Exported as `pillarbox_consumer_<name>_total`."""

CONSUMER_GAUGES: Final[Mapping[str, str]] = {
    "live": "1 while the consumer's loop is making progress",
    "ready": "1 while the consumer can reach the database and the broker",
    "paused": "1 while the consumer is paused",
    "buffered": "Messages that are fetched but not finished",
    "lag_seconds": "Time since the oldest buffered event occurred, or 0 if there is none",
    "effects_in_doubt": "External effects whose outcome has been unknown for over a minute, counted up to 1,000",
}
"""Exported as `pillarbox_consumer_<name>`."""

HANDLER_SECONDS: Final = "pillarbox_consumer_handler_seconds"
REFRESH_ERRORS: Final = "pillarbox_outbox_refresh_errors_total"
BUILD_INFO: Final = "pillarbox_build_info"

_HANDLER_BUCKETS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)
_DELIVERY_STATES: Final = ("READY", "RETRY", "HELD", "SCHEDULED", "DEAD", "DISCARDED", "CANCELED")
# "drain" means that the hold has been released, and the relay is publishing the parked deliveries.
_HOLD_REASONS: Final = ("backoff", "dead", "outage", "drain")
_SEVERITY_VALUES: Final = {"critical": 2.0, "warning": 1.0, "notice": 0.5}

# The outbox gauges that have a second label in addition to `outbox`.
SECOND_LABELS: Final = {
    "events": "state",
    "unsent_deliveries": "state",
    "holds": "reason",
    "destination_unsent": "destination",
    "destination_oldest_unsent_seconds": "destination",
    "finding": "cause",
    "finding_events": "cause",
}

Renderer = Callable[[str], tuple[bytes, str]]
"""Takes an HTTP `Accept` header, and returns the metrics and their content type."""

_Samples = Iterable[tuple[Sequence[str], float]]  # (label values, metric value)


def make_renderer(collector: Collector) -> Renderer:
    """Return a renderer for the collector's metrics and the standard process metrics.

    Raises:
        MissingDependencyError: `prometheus_client` is not installed (PB-003).
    """
    _require_prometheus_client()
    from prometheus_client import CollectorRegistry, PlatformCollector, ProcessCollector
    from prometheus_client.exposition import choose_encoder

    registry = CollectorRegistry()
    registry.register(collector)
    ProcessCollector(registry=registry)
    PlatformCollector(registry=registry)

    def render(accept: str) -> tuple[bytes, str]:
        encode, content_type = choose_encoder(accept)
        return encode(registry), content_type

    return render


class RelaySnapshot(NamedTuple):
    """The counters and health of one relay at one moment.

    Attributes:
        outbox: The name of the relay's outbox under `[outboxes]`, or `default`.
        relay: The relay's ID.
        counters: The totals since the process started, by their names in `RelayStats`.
        health: The relay's liveness and readiness.
    """

    outbox: str
    relay: str
    counters: Mapping[str, int]
    health: Health


class RelayMonitor(Protocol):
    """The source of a process's relay and outbox metrics. Neither method may block on the database or the broker."""

    def snapshots(self) -> Sequence[RelaySnapshot]:
        """Return a snapshot of every relay that should be running."""

    def backlogs(self, *, wait: bool = True) -> Mapping[str, BacklogReading]:
        """Return the cached statistics by outbox name. If there are none yet and `wait` is true, wait briefly."""


class RelayCollector:
    """A `prometheus_client` collector for the relay and outbox metrics."""

    def __init__(self, monitor: RelayMonitor) -> None:
        self._monitor = monitor

    def collect(self) -> Iterator[Metric]:
        yield _build_info()
        yield from _relay_metrics(self._monitor.snapshots())
        readings = self._monitor.backlogs()
        yield from outbox_metrics(readings)
        yield from subscription_metrics(readings)


class ConsumerCollector:
    """A `prometheus_client` collector for one consumer. `counters` and `health` must not block.

    Attributes:
        observe_duration: Records the duration of one transaction, in seconds.
    """

    def __init__(self, name: str, counters: Callable[[], Mapping[str, int]], health: Callable[[], Health]) -> None:
        _require_prometheus_client()
        from prometheus_client import Histogram

        self.name = name
        self.health = health
        self._counters = counters

        help_text = "Duration of a transaction, including the inbox records, the handlers and the commit"
        self._durations = Histogram(HANDLER_SECONDS, help_text, ["consumer"], buckets=_HANDLER_BUCKETS, registry=None)
        self.observe_duration = self._durations.labels(name).observe

    def collect(self) -> Iterator[Metric]:
        values = {**self._counters(), **_health_values(self.health())}
        for suffix, help_texts in (("_total", CONSUMER_COUNTERS), ("", CONSUMER_GAUGES)):
            for name, help_text in help_texts.items():
                if name in values:
                    samples = [([self.name], values[name])]
                    yield _metric(f"pillarbox_consumer_{name}{suffix}", help_text, ["consumer"], samples)

        yield from self._durations.collect()
        yield _build_info()


class MergedCollector:
    """Combines several collectors. Prometheus requires that all samples of a metric are listed together."""

    def __init__(self, collectors: Sequence[Collector]) -> None:
        self._collectors = collectors

    def collect(self) -> Iterable[Metric]:
        merged: dict[str, Metric] = {}
        for collector in self._collectors:
            for metric in collector.collect():
                first = merged.setdefault(metric.name, metric)
                if first is not metric and metric.name != BUILD_INFO:  # Every collector reports the same build.
                    first.samples += metric.samples
        return merged.values()


def _relay_metrics(snapshots: Sequence[RelaySnapshot]) -> Iterator[Metric]:
    for field, (name, help_text) in RELAY_COUNTERS.items():
        totals = [([relay.outbox], relay.counters[field]) for relay in snapshots if field in relay.counters]
        if totals:
            yield _metric(f"pillarbox_relay_{name}_total", help_text, ["outbox"], totals)

    gauges = {relay.outbox: _health_values(relay.health) for relay in snapshots}
    for name, help_text in RELAY_GAUGES.items():
        samples = [([outbox], values[name]) for outbox, values in gauges.items() if name in values]
        yield _metric(f"pillarbox_relay_{name}", help_text, ["outbox"], samples)


def _health_values(health: Health) -> dict[str, float]:
    """Return the numeric fields of a health report. A value that is not known yet is omitted."""
    values = {**health.details, "live": health.live, "ready": health.ready}
    return {name: float(value) for name, value in values.items() if isinstance(value, int | float)}


def outbox_metrics(readings: Mapping[str, BacklogReading]) -> Iterator[Metric]:
    gauges = {outbox: _outbox_values(reading) for outbox, reading in readings.items()}
    for name, help_text in OUTBOX_GAUGES.items():
        labels = ["outbox", SECOND_LABELS[name]] if name in SECOND_LABELS else ["outbox"]
        samples = []
        for outbox, values in gauges.items():
            for second_label, value in values.get(name, {}).items():
                label_values = [outbox, second_label] if name in SECOND_LABELS else [outbox]
                samples.append((label_values, value))
        yield _metric(f"pillarbox_outbox_{name}", help_text, labels, samples)

    errors = [([outbox], reading.errors) for outbox, reading in readings.items()]
    yield _metric(REFRESH_ERRORS, "Failed queries for the outbox metrics", ["outbox"], errors)


def subscription_metrics(readings: Mapping[str, BacklogReading]) -> Iterator[Metric]:
    gauges = {}
    for outbox, reading in readings.items():
        if not reading.diagnosis:
            continue

        facts = reading.diagnosis.facts
        paused = facts.fully_paused
        for consumer in facts.all_consumers:
            gauges[outbox, consumer.name, consumer.source] = {
                "instances": consumer.instances,
                "lag_events": consumer.waiting,
                "lag_seconds": consumer.lag,
                "ready_events": 0 if consumer.name in paused else consumer.ready,
                "retrying_events": consumer.counts.retrying,
                "held_events": consumer.counts.held,
                "dead_letters": consumer.counts.dead_letters,
                "handling_seconds": consumer.handling_seconds,
            }

    for name, help_text in SUBSCRIPTION_GAUGES.items():
        samples = []
        for labels, values in gauges.items():
            value = values[name]
            if value is not None:
                samples.append((labels, value))
        yield _metric(f"pillarbox_subscription_{name}", help_text, ["outbox", "consumer", "source"], samples)


def _outbox_values(reading: BacklogReading) -> Mapping[str, Mapping[str, float]]:
    """Return the values of each gauge, keyed by the value of its second label, or by "" if it has only one label.

    A count that could not be read is omitted, because a zero would look like an empty outbox.
    """
    affected_events: Counter[str] = Counter()
    for finding in reading.findings:
        affected_events[finding.cause] += finding.events or 0

    # The most severe findings come first. Iterate in reverse, so that each cause keeps its highest severity.
    severities = {finding.cause: _SEVERITY_VALUES[finding.severity] for finding in reversed(reading.findings)}
    gauges: dict[str, Mapping[str, float]] = {"finding": severities, "finding_events": affected_events}

    if reading.diagnosis is None:
        return gauges

    facts = reading.diagnosis.facts
    total = facts.total_counts
    backlog = facts.backlog
    gauges |= {"refresh_age_seconds": {"": reading.age}, "refresh_duration_seconds": {"": reading.duration}}
    gauges["events"] = {state: count for state, count in total.by_state.items() if count is not None}
    if total.waiting is not None:
        gauges["oldest_waiting_seconds"] = {"": total.oldest_age or 0.0}
    if backlog is None:
        return gauges

    if "holds" not in facts.read_errors:
        gauges["holds"] = holds = Counter(dict.fromkeys(_HOLD_REASONS, 0))
        for group in facts.holds:
            holds[group.mode] += group.keys

    return {
        **gauges,
        "destination_unsent": {destination.name: destination.waiting for destination in backlog.destinations},
        "destination_oldest_unsent_seconds": {
            destination.name: destination.oldest_age for destination in backlog.destinations
        },
        "unsent_deliveries": {
            state.replace("READY", "PENDING"): backlog.states.get(state, 0) for state in _DELIVERY_STATES
        },
        "oldest_unsent_seconds": {"": backlog.oldest_age or 0.0},
        "relays": {"": backlog.relays},
        "between_runs": {"": float(facts.is_between_runs())},
        "partitions_unowned": {"": backlog.unowned},
    }


def _build_info() -> Metric:
    return _metric(BUILD_INFO, "Always 1, with the version as a label", ["version"], [([version("pillarbox")], 1)])


def _metric(name: str, help_text: str, labels: Sequence[str], samples: _Samples) -> Metric:
    """Build a counter if the name ends in `_total`, and otherwise a gauge."""
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    family_class = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    family = family_class(name, help_text, labels=labels)
    for label_values, value in samples:
        family.add_metric(label_values, value)
    return family


def _require_prometheus_client() -> None:
    try:
        import prometheus_client  # noqa: F401
    except ModuleNotFoundError as error:
        raise MissingDependencyError(
            "The metrics need the package 'prometheus_client', which is not installed.",
            fix="pip install 'pillarbox[metrics]'",
        ) from error
