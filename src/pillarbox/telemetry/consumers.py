"""A consumer's pages: health, readiness and metrics."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

from pillarbox.relay.health import Health
from pillarbox.telemetry.metrics import CONSUMER_COUNTERS, CONSUMER_GAUGES, OTHERS, build_info, renderer_of
from pillarbox.telemetry.server import Answer, metrics_page, verdict_of

if TYPE_CHECKING:
    from prometheus_client.core import Metric

_SECONDS: Final = "pillarbox_consumer_handler_seconds"
_BUCKETS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)


class ConsumerPages:
    """``counters`` and ``health`` must answer at once. ``timed`` takes the seconds of a transaction.

    Raises MissingDependencyError (PB-003) without prometheus_client.
    """

    def __init__(self, name: str, counters: Callable[[], Mapping[str, int]], health: Callable[[], Health]) -> None:
        self._name = name
        self._counters = counters
        self._health = health
        self.by_path = {
            "/health": lambda _accept: self._verdict(lambda health: health.live),
            "/ready": lambda _accept: self._verdict(lambda health: health.ready),
            "/metrics": metrics_page(renderer_of(self)),
        }
        from prometheus_client import Histogram  # it is there, or the renderer had said so

        self._seconds = Histogram(_SECONDS, OTHERS[_SECONDS], ["consumer"], buckets=_BUCKETS, registry=None)
        self.timed = self._seconds.labels(name).observe

    def collect(self) -> Iterator[Metric]:
        """For prometheus_client. A figure that is not known is left out."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

        health = self._health()
        values = {**self._counters(), **health.details, "live": health.live, "ready": health.ready}
        for kind, described in ((CounterMetricFamily, CONSUMER_COUNTERS), (GaugeMetricFamily, CONSUMER_GAUGES)):
            for name, meaning in described.items():
                if isinstance(value := values[name], int | float):
                    family = kind(f"pillarbox_consumer_{name}", meaning, labels=["consumer"])
                    family.add_metric([self._name], float(value))
                    yield family
        yield from self._seconds.collect()
        yield build_info()

    def _verdict(self, is_well: Callable[[Health], bool]) -> Answer:
        health = self._health()
        return verdict_of(is_well(health), consumer=self._name, **health._asdict())
