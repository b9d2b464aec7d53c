"""Every metric by name, and its way from snapshots and backlogs to Prometheus' text, by its own client library.

``docs/metrics.md`` has a line for each.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib.metadata import version
from typing import TYPE_CHECKING, Final

from pillarbox.errors import MissingDependencyError
from pillarbox.telemetry.backlog import BacklogReading
from pillarbox.telemetry.snapshot import Observed, Snapshot

if TYPE_CHECKING:
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
    from prometheus_client.registry import Collector

    Family = CounterMetricFamily | GaugeMetricFamily

RELAY_COUNTERS: Final[Mapping[str, str]] = {
    "claimed": "Deliveries taken up for sending",
    "sent": "Deliveries the broker confirmed and the relay recorded",
    "retried": "Failed sends that were charged and will be tried again",
    "held": "Deliveries parked behind an earlier one of their key",
    "skipped": "Failed deliveries that later ones of their key did not wait for, by the policy skip",
    "dead": "Deliveries given up",
    "unknown": "Sends without an answer",
    "lost": "Outcomes refused by the database, because another relay owns the work now",
    "unrecorded": "Outcomes that could not be written in time; these deliveries go out again",
    "came_due": "Deliveries whose wait ended",
    "outages": "Times that the broker or a destination went away",
    "database_errors": "Database calls that failed",
    "restarts": "Times that a relay began anew after an error that nobody expected",
    "renewed": "Leases renewed",
    "vanished": "Deliveries that were gone from the database when they were settled",
    "stragglers": "Deliveries found below the mark where reading begins",
    "acquired": "Partitions taken",
    "released": "Partitions given up in order",
    "partitions_lost": "Partitions found to be another relay's",
    "pruned": "Finished events removed (with retention.by_relay)",
    "crashes_seen": "Partitions taken over from a relay that ended with deliveries on their way",
}
"""Attribute of the relay's counters -> help. Exported as ``pillarbox_relay_<name>_total``."""

NO_COUNTERS: Final = frozenset({"partitions"})
"""What relays keep among their counters though it goes up and down; the gauges show it."""

RELAY_GAUGES: Final[Mapping[str, str]] = {
    "live": "1 while the loop moves",
    "ready": "1 while the relay delivers: loop, database, broker and a share of the work",
    "broker_reachable": "0 while the breaker is open",
    "database_reachable": "0 while the database does not answer",
    "partitions_owned": "Partitions this relay owns",
    "partitions_entitled": "Its fair share of the partitions",
    "held_keys": "Keys and destinations whose later events it holds back",
}
"""Exported as ``pillarbox_relay_<name>``."""

OUTBOX_GAUGES: Final[Mapping[str, str]] = {
    "deliveries": "Deliveries that are not sent, by state",
    "oldest_seconds": "Age of the oldest delivery that is neither sent nor given up; 0 when none waits",
    "holds": "Keys and destinations whose later events wait, by reason",
    "destination_waiting": "Deliveries that could have been sent, by destination",
    "destination_oldest_seconds": "Age of the oldest of them",
    "finding": "2 while a finding of this cause is critical, 1 for a warning, 0.5 for a notice",
    "finding_events": "Events that the findings of this cause affect",
    "relays": "Relays that live, by the database",
    "partitions_unowned": "Partitions that no relay owns",
    "log_retained_bytes": "Log that the server has to keep for the relay; 0 with polling",
    "log_position_age_seconds": "Since the position in the log was last stored; 0 with polling",
    "look_age_seconds": "How old these figures are",
    "look_duration_seconds": "How long the database took to give them",
}
"""Exported as ``pillarbox_outbox_<name>``."""

CONSUMER_COUNTERS: Final[Mapping[str, str]] = {
    "received": "Messages that the broker delivered",
    "applied": "Events whose handlers ran and committed",
    "duplicates": "Events that the inbox had already",
    "unhandled": "Events that were skipped for want of a handler",
    "skipped": "Messages that were skipped as foreign or too new",
    "dropped": "Events dropped by on_error",
    "dead": "Messages set aside as dead letters",
    "revoked": "Messages that the broker took back",
    "acknowledged": "Messages that the broker was told are finished",
    "retried": "Failed attempts that are tried again",
    "database_unavailable": "Waits for the database",
    "broker_errors": "Calls to the broker that failed",
    "batches_split": "Batches that failed and were applied event by event",
    "timeouts": "Handlers that were interrupted",
}
"""Exported as ``pillarbox_consumer_<name>_total``."""

CONSUMER_GAUGES: Final[Mapping[str, str]] = {
    "live": "1 while the loop moves",
    "ready": "1 while it has its database and its broker",
    "paused": "1 while it is paused",
    "buffered": "Messages fetched and not finished",
    "lag_seconds": "Age of the oldest event in hand, since it occurred; 0 with none",
    "effects_in_doubt": "Calls to the outside in doubt for over a minute, counted up to 1,000",
}
"""Exported as ``pillarbox_consumer_<name>``."""

OTHERS: Final[Mapping[str, str]] = {
    "pillarbox_consumer_handler_seconds": "Length of a transaction: marks, handlers and commit",
    "pillarbox_outbox_look_errors_total": "Looks at the backlog that failed",
    "pillarbox_relay_restarts_total": "Times that a relay was started again after it had failed",
    "pillarbox_build_info": "1, with the version as label",
}

STATES: Final = ("READY", "RETRY", "HELD", "SCHEDULED", "DEAD", "DISCARDED")
HOLDS: Final = ("backoff", "dead", "outage", "drain")


def names() -> list[str]:
    """The full name of every metric."""
    return [
        *(f"pillarbox_relay_{name}_total" for name in RELAY_COUNTERS),
        *(f"pillarbox_relay_{name}" for name in RELAY_GAUGES),
        *(f"pillarbox_outbox_{name}" for name in OUTBOX_GAUGES),
        *(f"pillarbox_consumer_{name}_total" for name in CONSUMER_COUNTERS),
        *(f"pillarbox_consumer_{name}" for name in CONSUMER_GAUGES),
        *OTHERS,
    ]


# Exposition -------------------------------------------------------------------------------------------------------

_RELAY = ("outbox",)
_BY: dict[str, tuple[str, tuple[str, ...]]] = {
    "deliveries": ("state", STATES),
    "holds": ("reason", HOLDS),
    "destination_waiting": ("destination", ()),
    "destination_oldest_seconds": ("destination", ()),
    "finding": ("cause", ()),
    "finding_events": ("cause", ()),
}
_SEVERITY: Final = {"critical": 2.0, "warning": 1.0, "notice": 0.5}


Render = Callable[[str], tuple[bytes, str]]
"""Renders the metrics for an ``Accept`` header: the body, and its content type."""


def make_renderer(observed: Observed) -> Render:
    """The renderer. MissingDependencyError (PB-003) when prometheus_client is not installed."""
    return renderer_of(_Collector(observed))


def renderer_of(collector: Collector) -> Render:
    """The same for any collector, with the metrics of the process."""
    try:
        from prometheus_client import CollectorRegistry, PlatformCollector, ProcessCollector
        from prometheus_client.exposition import choose_encoder
    except ModuleNotFoundError as error:
        raise MissingDependencyError(
            "The metrics need the package 'prometheus_client', which is not installed.",
            fix="pip install 'pillarbox[metrics]'",
        ) from error
    registry = CollectorRegistry()
    registry.register(collector)
    ProcessCollector(registry=registry)
    PlatformCollector(registry=registry)

    def render(accept: str) -> tuple[bytes, str]:
        encode, content_type = choose_encoder(accept)
        return encode(registry), content_type

    return render


class _Collector:
    def __init__(self, observed: Observed) -> None:
        self._observed = observed

    def describe(self) -> list[Metric]:
        return []  # else registering would collect once, before there is anything

    def collect(self) -> Iterator[Family]:
        yield build_info()
        snapshots = self._observed.snapshots()
        yield from _relay_counters(snapshots)
        yield from _relay_gauges(snapshots)
        yield from _outboxes(self._observed.backlogs())


def build_info() -> Family:
    """The version."""
    return _gauge("pillarbox_build_info", OTHERS["pillarbox_build_info"], ["version"], [([version("pillarbox")], 1)])


def _relay_counters(snapshots: Sequence[Snapshot]) -> Iterator[Family]:
    for name in dict.fromkeys(name for snapshot in snapshots for name in snapshot.counters if name not in NO_COUNTERS):
        yield _counter(
            f"pillarbox_relay_{name}",
            RELAY_COUNTERS.get(name, name),
            _RELAY,
            [(_labels(s), s.counters[name]) for s in snapshots if name in s.counters],
        )
    restarts = "pillarbox_relay_restarts"
    yield _counter(restarts, OTHERS[f"{restarts}_total"], _RELAY, [(_labels(s), s.restarts) for s in snapshots])


def _relay_gauges(snapshots: Sequence[Snapshot]) -> Iterator[Family]:
    for name, help_text in RELAY_GAUGES.items():
        values = [(_labels(s), _gauge_of(s, name)) for s in snapshots]
        yield _gauge(f"pillarbox_relay_{name}", help_text, _RELAY, [(at, v) for at, v in values if v is not None])


def _gauge_of(snapshot: Snapshot, name: str) -> float | None:
    value = {"live": snapshot.health.live, "ready": snapshot.health.ready}.get(name, snapshot.health.details.get(name))
    return float(value) if isinstance(value, (bool, int, float)) else None


def _outboxes(backlogs: Mapping[str, BacklogReading]) -> Iterator[Family]:
    for name, help_text in OUTBOX_GAUGES.items():
        by, known = _BY.get(name, ("", ()))
        found = [
            ([outbox, *([key] if by else [])], value)
            for outbox, seen in backlogs.items()
            for key, value in _figures(seen, known).get(name, {}).items()
        ]
        yield _gauge(f"pillarbox_outbox_{name}", help_text, ["outbox", *([by] if by else [])], found)
    errors = "pillarbox_outbox_look_errors"
    yield _counter(errors, OTHERS[f"{errors}_total"], ["outbox"], [([o], s.errors) for o, s in backlogs.items()])


def _figures(seen: BacklogReading, known: Sequence[str]) -> Mapping[str, Mapping[str, float]]:
    """Gauge -> (label or nothing) -> value. Nothing at all before the first look: no figure is not zero."""
    events: Counter[str] = Counter()
    for one in seen.findings:
        events[one.cause] += one.events or 0
    gravest = {one.cause: _SEVERITY[one.severity] for one in reversed(seen.findings)}
    findings: dict[str, Mapping[str, float]] = {"finding": gravest, "finding_events": events}
    found = seen.backlog
    if found is None:
        return findings
    empty = dict.fromkeys(known, 0)
    return {
        **findings,
        "destination_waiting": {one.name: one.waiting for one in found.destinations},
        "destination_oldest_seconds": {one.name: one.oldest_age for one in found.destinations},
        "deliveries": empty | dict(found.states),
        "holds": empty | dict(found.holds),
        "oldest_seconds": {"": found.oldest_age or 0.0},
        "relays": {"": found.relays},
        "partitions_unowned": {"": found.unowned},
        "log_retained_bytes": {"": found.log.behind if found.log else 0},
        "log_position_age_seconds": {"": found.log.age if found.log else 0},
        "look_age_seconds": {"": seen.age},
        "look_duration_seconds": {"": seen.took},
    }


def _labels(snapshot: Snapshot) -> list[str]:
    return [snapshot.outbox]


Values = Sequence[tuple[Sequence[str], float]]


def _gauge(name: str, help_text: str, labels: Sequence[str], values: Values) -> Family:
    from prometheus_client.core import GaugeMetricFamily

    return _filled(GaugeMetricFamily(name, help_text, labels=labels), values)


def _counter(name: str, help_text: str, labels: Sequence[str], values: Values) -> Family:
    from prometheus_client.core import CounterMetricFamily

    return _filled(CounterMetricFamily(name, help_text, labels=labels), values)


def _filled(family: Family, values: Values) -> Family:
    for labels, value in values:
        family.add_metric(labels, value)
    return family
