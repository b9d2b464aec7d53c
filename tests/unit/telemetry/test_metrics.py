"""What Prometheus gets, and that docs/metrics.md has a line for each."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import fields

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from pillarbox.clock import FakeClock
from pillarbox.errors import DatabaseUnavailableError
from pillarbox.ops.facts import Backlog
from pillarbox.relay import RelayStats
from pillarbox.relay.health import Health
from pillarbox.telemetry.backlog import BacklogCache, BacklogReading
from pillarbox.telemetry.metrics import (
    NON_COUNTER_STATS,
    RELAY_COUNTERS,
    RelayCollector,
    RelaySnapshot,
    make_renderer,
    metric_names,
)
from tests.paths import ROOT
from tests.waiting import wait_until

DOCS = (ROOT / "docs" / "metrics.md").read_text(encoding="utf-8")
LINES = re.findall(r"^\| `(pillarbox_\w+)` \|", DOCS, re.MULTILINE)
WELL = Health(True, True, (), {"broker_reachable": True, "partitions_owned": 4, "moved_seconds_ago": 0.1})


class Shown:
    def __init__(self, snapshots: Sequence[RelaySnapshot], backlogs: Mapping[str, BacklogReading]) -> None:
        self._snapshots, self._backlogs = snapshots, backlogs

    def snapshots(self) -> Sequence[RelaySnapshot]:
        return self._snapshots

    def backlogs(self, *, wait: bool = True) -> Mapping[str, BacklogReading]:
        return self._backlogs


def values(*snapshots: RelaySnapshot, **backlogs: BacklogReading) -> dict[tuple[str, ...], float]:
    body, _ = make_renderer(RelayCollector(Shown(snapshots, backlogs)))("")
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(body.decode())
        for sample in family.samples
    }


def test_counters_and_gauges_come_with_the_outbox() -> None:
    found = values(RelaySnapshot("shop", "r1", {"sent": 7, "restarts": 2}, WELL))
    assert found["pillarbox_relay_sent_total", "shop"] == 7
    assert found["pillarbox_relay_restarts_total", "shop"] == 2
    assert found["pillarbox_relay_ready", "shop"] == 1
    assert found["pillarbox_relay_partitions_owned", "shop"] == 4
    assert not [key for key in found if key[0] == "pillarbox_relay_partitions_entitled"]


def test_the_backlog_is_shown_with_the_states_and_reasons_that_are_empty() -> None:
    backlog = Backlog({"READY": 3, "DEAD": 1}, {"backoff": 2}, 1.5, relays=2, unowned=0)
    found = values(shop=BacklogReading(backlog, age=0.5, duration=0.01, errors=0))
    assert found["pillarbox_outbox_deliveries", "shop", "READY"] == 3
    assert found["pillarbox_outbox_deliveries", "shop", "HELD"] == 0
    assert found["pillarbox_outbox_holds", "shop", "backoff"] == 2
    assert found["pillarbox_outbox_oldest_seconds", "shop"] == 1.5


def test_without_a_look_that_worked_there_is_no_backlog_rather_than_a_zero() -> None:
    found = values(shop=BacklogReading(None, age=9, duration=0, errors=3))
    assert not [key for key in found if key[0] == "pillarbox_outbox_deliveries"]
    assert found["pillarbox_outbox_refresh_errors_total", "shop"] == 3


def test_a_relay_that_is_being_started_again_is_shown_as_not_ready() -> None:
    found = values(RelaySnapshot("default", "r1", {}, Health(True, False, ("waits to be started again",))))
    assert (found["pillarbox_relay_live", "default"], found["pillarbox_relay_ready", "default"]) == (1, 0)


def test_each_counter_of_a_relay_has_its_help() -> None:
    assert {field.name for field in fields(RelayStats)} <= set(RELAY_COUNTERS) | NON_COUNTER_STATS


@pytest.mark.parametrize("name", metric_names())
def test_each_metric_has_its_line_in_the_documentation(name: str) -> None:
    assert name in LINES


def test_no_line_describes_a_metric_that_is_gone() -> None:
    assert sorted(LINES) == sorted(metric_names())


def test_the_alerts_ask_for_metrics_that_exist_and_are_documented() -> None:
    alerts = ROOT / "deploy" / "alerts.yaml"
    rules = [rule for group in yaml.safe_load(alerts.read_text())["groups"] for rule in group["rules"]]
    asked = {name for rule in rules for name in re.findall(r"pillarbox_\w+", rule["expr"])}
    assert asked <= set(metric_names())
    assert [rule["alert"] for rule in rules] == re.findall(r"^\| `(Outbox\w+)`", DOCS, re.MULTILINE)


def test_every_metric_that_is_exported_is_a_documented_one() -> None:
    backlog = Backlog({}, {}, None, relays=0, unowned=0)
    everything = RelaySnapshot("shop", "r1", dict.fromkeys(RELAY_COUNTERS, 1), WELL)
    found = {key[0] for key in values(everything, shop=BacklogReading(backlog, 0, 0, 0))}
    assert {name for name in found if name.startswith("pillarbox")} <= set(metric_names())


# Looking ----------------------------------------------------------------------------------------------------------

EMPTY = Backlog({}, {}, None, relays=1, unowned=0)


def until_looked(cache: BacklogCache) -> BacklogReading:
    seen = cache.latest()
    assert cache._first_query_done.wait(10)
    return cache.latest() if seen.backlog is None else seen


def test_two_scrapes_in_a_row_cost_one_look() -> None:
    looks: list[int] = []

    def look() -> Backlog:
        looks.append(1)
        return EMPTY

    cache = BacklogCache(look, clock=FakeClock(), first_query_timeout=10)
    assert [cache.latest().backlog, cache.latest().backlog] == [EMPTY, EMPTY]
    assert len(looks) == 1


def test_a_slow_look_is_repeated_the_later() -> None:
    clock = FakeClock()
    looks: list[float] = []

    def look() -> Backlog:
        looks.append(clock.monotonic())
        clock.advance(3)
        return EMPTY

    cache = BacklogCache(look, clock=clock, first_query_timeout=10)
    until_looked(cache)
    clock.advance(50)
    cache.latest()
    assert looks == [0.0]
    assert cache.latest().age == 50


def test_a_look_that_timed_out_does_not_hide_the_end_of_the_outage() -> None:
    clock = FakeClock()

    def look() -> Backlog:
        if clock.monotonic():
            return EMPTY
        clock.advance(8)
        raise DatabaseUnavailableError("timed out")

    cache = BacklogCache(look, clock=clock, first_query_timeout=10)
    until_looked(cache)
    wait_until(lambda: not cache._refreshing, 30, "the end of the look")
    clock.advance(15)
    wait_until(lambda: cache.latest().backlog, 30, "the next look")


def test_a_database_that_is_away_leaves_the_last_figures_and_counts() -> None:
    def look() -> Backlog:
        raise DatabaseUnavailableError("away")

    seen = until_looked(BacklogCache(look, clock=FakeClock(), first_query_timeout=10))
    assert (seen.backlog, seen.errors) == (None, 1)
