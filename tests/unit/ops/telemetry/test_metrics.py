"""The metrics that are exported to Prometheus."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import fields
from datetime import UTC, datetime

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from pillarbox.core.relay import RelayStats
from pillarbox.errors import DatabaseUnavailableError
from pillarbox.ops.sql.snapshot import Backlog, Diagnosis, Facts, HoldFacts
from pillarbox.ops.telemetry.backlog import BacklogCache, BacklogReading
from pillarbox.ops.telemetry.metrics import (
    NON_COUNTER_STATS,
    RELAY_COUNTERS,
    RelayCollector,
    RelaySnapshot,
    make_renderer,
)
from pillarbox.support.process.health import Health
from tests.support.fake_clock import FakeClock
from tests.support.ops.metrics import metric_names
from tests.support.paths import ROOT
from tests.support.threads import NewThreads

HEALTHY = Health(True, True, (), {"broker_reachable": True, "partitions_owned": 4, "moved_seconds_ago": 0.1})
NOW = datetime.now(UTC)
EMPTY = Diagnosis([], Facts(NOW, backlog=Backlog({}, None, relays=1, unowned=0)))


class FakeRelays:
    def __init__(self, snapshots: Sequence[RelaySnapshot], backlogs: Mapping[str, BacklogReading]) -> None:
        self._snapshots, self._backlogs = snapshots, backlogs

    def snapshots(self) -> Sequence[RelaySnapshot]:
        return self._snapshots

    def backlogs(self, *, wait: bool = True) -> Mapping[str, BacklogReading]:
        return self._backlogs


def values(*snapshots: RelaySnapshot, **backlogs: BacklogReading) -> dict[tuple[str, ...], float]:
    body, _ = make_renderer(RelayCollector(FakeRelays(snapshots, backlogs)))("")
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(body.decode())
        for sample in family.samples
    }


def test_counters_and_gauges_are_labeled_with_the_outbox() -> None:
    samples = values(RelaySnapshot("shop", "r1", {"sent": 7, "restarts": 2}, HEALTHY))
    assert samples["pillarbox_relay_sent_total", "shop"] == 7
    assert samples["pillarbox_relay_restarts_total", "shop"] == 2
    assert samples["pillarbox_relay_ready", "shop"] == 1
    assert samples["pillarbox_relay_partitions_owned", "shop"] == 4
    assert not [key for key in samples if key[0] == "pillarbox_relay_partitions_entitled"]


def test_backlog_metrics_include_empty_states_and_reasons() -> None:
    backlog = Backlog({"READY": 3, "DEAD": 1}, 1.5, relays=2, unowned=0)
    holds = [HoldFacts("backoff", name, 1, NOW, "too large", None) for name in ("orders", "users")]
    diagnosis = Diagnosis([], Facts(NOW, backlog=backlog, holds=holds))
    samples = values(shop=BacklogReading(diagnosis, age=0.5, duration=0.01, errors=0))
    assert samples["pillarbox_outbox_unsent_deliveries", "shop", "PENDING"] == 3
    assert samples["pillarbox_outbox_unsent_deliveries", "shop", "HELD"] == 0
    assert samples["pillarbox_outbox_holds", "shop", "backoff"] == 2
    assert samples["pillarbox_outbox_oldest_unsent_seconds", "shop"] == 1.5


def test_backlog_metrics_are_absent_until_a_query_succeeds() -> None:
    samples = values(shop=BacklogReading(None, age=9, duration=0, errors=3))
    assert not [key for key in samples if key[0] == "pillarbox_outbox_unsent_deliveries"]
    assert samples["pillarbox_outbox_refresh_errors_total", "shop"] == 3


def test_restarting_relay_is_reported_as_not_ready() -> None:
    samples = values(RelaySnapshot("default", "r1", {}, Health(True, False, ("waits to be started again",))))
    assert (samples["pillarbox_relay_live", "default"], samples["pillarbox_relay_ready", "default"]) == (1, 0)


def test_each_counter_of_a_relay_has_its_help() -> None:
    assert {field.name for field in fields(RelayStats)} <= set(RELAY_COUNTERS) | NON_COUNTER_STATS


def test_the_alerts_ask_for_metrics_that_exist() -> None:
    alerts = ROOT / "deploy" / "alerts.yaml"
    rules = [rule for group in yaml.safe_load(alerts.read_text())["groups"] for rule in group["rules"]]
    used = {name for rule in rules for name in re.findall(r"pillarbox_\w+", rule["expr"])}
    assert used <= set(metric_names())


def test_every_metric_that_is_exported_is_a_documented_one() -> None:
    everything = RelaySnapshot("shop", "r1", dict.fromkeys(RELAY_COUNTERS, 1), HEALTHY)
    samples = {key[0] for key in values(everything, shop=BacklogReading(EMPTY, 0, 0, 0))}
    assert {name for name in samples if name.startswith("pillarbox")} <= set(metric_names())


# Backlog cache----------------------------------------------------------------------------------------------------


def refresh(cache: BacklogCache) -> None:
    """Scrape once, and wait for the query if that has started one."""
    query_thread = NewThreads("pillarbox-backlog")
    cache.latest(wait=False)
    query_thread.wait_until_ended()


def first_reading(cache: BacklogCache) -> BacklogReading:
    refresh(cache)
    return cache.latest()


def test_consecutive_scrapes_run_one_query() -> None:
    queries: list[int] = []

    def query() -> Diagnosis:
        queries.append(1)
        return EMPTY

    cache = BacklogCache(query, clock=FakeClock(), first_query_timeout=10)
    assert [cache.latest().diagnosis, cache.latest().diagnosis] == [EMPTY, EMPTY]
    assert len(queries) == 1


def test_slow_query_is_repeated_less_often() -> None:
    clock = FakeClock()
    queries: list[float] = []

    def query() -> Diagnosis:
        queries.append(clock.monotonic())
        clock.advance(3)
        return EMPTY

    cache = BacklogCache(query, clock=clock, first_query_timeout=10)
    refresh(cache)
    clock.advance(14)
    refresh(cache)
    assert queries == [0.0]
    assert cache.latest().age == 14


@pytest.mark.parametrize("seconds", [1, 16, 600])
def test_slow_refresh_does_not_freeze_the_metrics(seconds: int) -> None:
    clock = FakeClock()
    queries: list[float] = []

    def query() -> Diagnosis:
        queries.append(clock.monotonic())
        clock.advance(seconds if len(queries) == 1 else 0)
        return EMPTY

    cache = BacklogCache(query, clock=clock, first_query_timeout=10)
    for _ in range(5):  # Prometheus scrapes every 15 seconds.
        refresh(cache)
        clock.advance(15)

    assert len(queries) == 5


def test_timed_out_query_does_not_delay_detecting_the_end_of_an_outage() -> None:
    clock = FakeClock()

    def query() -> Diagnosis:
        if clock.monotonic():
            return EMPTY
        clock.advance(8)
        raise DatabaseUnavailableError("timed out")

    cache = BacklogCache(query, clock=clock, first_query_timeout=10)
    refresh(cache)
    clock.advance(15)
    refresh(cache)
    assert cache.latest().diagnosis == EMPTY


def test_unavailable_database_counts_as_a_refresh_error() -> None:
    def query() -> Diagnosis:
        raise DatabaseUnavailableError("away")

    reading = first_reading(BacklogCache(query, clock=FakeClock(), first_query_timeout=10))
    assert (reading.diagnosis, reading.errors) == (None, 1)
