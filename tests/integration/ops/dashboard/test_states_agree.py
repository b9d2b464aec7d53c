"""`status`, `find`, `trace`, the dashboard, the metrics and the alert rules describe an incident in the same way."""

import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest

from pillarbox.ops.status.wiring import collect_backlog
from pillarbox.ops.telemetry.backlog import BacklogReading
from pillarbox.ops.telemetry.metrics import RelayCollector, make_renderer
from pillarbox.support.config import Config
from tests.support.cli.processes import Inline
from tests.support.ops.dashboard import DashboardHarness
from tests.support.ops.failing_consumers import NO_RETRY, RETRY_LATER, consume, fail_in_stock
from tests.support.ops.prometheus import assert_only_these_alerts_fire

pytestmark = pytest.mark.integration  # downloads promtool
HOUR = 3_600


def fail_in_one_of_two_consumers(dashboard: DashboardHarness) -> None:
    fail_in_stock(dashboard, NO_RETRY, "good", "bad")
    consume(dashboard, "mail")


@dataclass(frozen=True)
class Incident:
    """How to cause an incident, the state of each event in the order of adding, and the alerts that must fire."""

    cause: Callable[[DashboardHarness], None]
    states: list[str]
    alerts: set[str]


INCIDENTS = {
    "a handler is retrying": Incident(
        lambda dashboard: fail_in_stock(dashboard, RETRY_LATER, "good", "bad", "bad"),
        ["handled by stock", "retrying in stock", "held in stock"],
        {"OutboxConsumerRetrying"},
    ),
    "a dead letter in a consumer": Incident(
        lambda dashboard: fail_in_stock(dashboard, NO_RETRY, "bad", "bad", "bad"),
        ["dead letter in stock", "held in stock", "held in stock"],
        {"OutboxDeadLetters", "OutboxKeysHeld"},
    ),
    "a dead letter in the relay": Incident(
        lambda dashboard: dashboard.block("bad", behind=2),
        ["dead letter in the relay", "held in the relay", "held in the relay"],
        {"OutboxDeadLetters", "OutboxKeysHeld", "OutboxLate"},
    ),
    "one of two consumers fails": Incident(
        fail_in_one_of_two_consumers,
        ["handled by mail, handled by stock", "dead letter in stock, handled by mail"],
        {"OutboxDeadLetters"},
    ),
}


def let_an_hour_pass(dashboard: DashboardHarness) -> None:
    earlier = "{0} - INTERVAL '1' HOUR"
    if dashboard.engine.dialect.name == "sqlite":
        earlier = "strftime('%Y-%m-%d %H:%M:%f', {0}, '-1 hour')"
    with dashboard.engine.begin() as connection:
        for table, column in (("pillarbox_event", "recorded_at"), ("pillarbox_inbox_parked", "parked_at")):
            connection.exec_driver_sql(f"UPDATE {table} SET {column} = {earlier.format(column)}")


def scrape(dashboard: DashboardHarness) -> str:
    backlog = collect_backlog(Config(database=dashboard.shop.database, broker=dashboard.shop.broker))
    readings = {"shop": BacklogReading(backlog, 0.0, 0.0, 0)}
    exporter = SimpleNamespace(snapshots=tuple, backlogs=lambda: readings)
    return make_renderer(RelayCollector(exporter))("text/plain")[0].decode()


@pytest.mark.long
@pytest.mark.parametrize(
    "dashboard",
    ["sqlite", *(pytest.param(name, marks=[pytest.mark.services, pytest.mark.long]) for name in ("postgres", "mysql"))],
    indirect=True,
)
@pytest.mark.parametrize("incident", INCIDENTS.values(), ids=INCIDENTS)
def test_every_view_shows_the_same_states(
    dashboard: DashboardHarness, inline: Inline, tmp_path: Path, incident: Incident
) -> None:
    incident.cause(dashboard)
    let_an_hour_pass(dashboard)
    env = dashboard.shop.env
    totals = Counter(state.partition(" in ")[0] for state in incident.states)
    retrying, held, dead = totals["retrying"], totals["held"], totals["dead letter"]
    any_state = (
        r"(?<![a-z])(sent|handled by (?:stock|mail)|(?:retrying|held|dead letter) in (?:the relay|stock|mail))\b"
    )

    # The lists of events, which show the newest first.
    found = inline.run("find", "--type", "order.created", env=env).out
    assert "Failed in consumers" not in found
    assert ("KeyError" in found) == any("stock" in state for state in incident.states), found
    newest_first = re.findall(any_state, " ".join(reversed(incident.states)))
    assert re.findall(any_state, found) == newest_first, found
    events = dashboard.open("events")
    assert re.findall(any_state, events.text) == newest_first, events.text
    newest = inline.run("find", "--json", env=env).json["events"][0]["event_id"]
    with_same_key = re.findall(any_state, " ".join(state for state in incident.states if " in " in state))
    traced = inline.run("trace", newest, env=env).out
    assert traced.lower().startswith(newest_first[0]), traced
    assert re.findall(any_state, traced.partition("the same key")[2]) == with_same_key, traced
    assert re.findall(any_state, events.go(f"event?id={newest}").text.partition("the same key")[2]) == with_same_key

    # The totals.
    oldest = "60 minutes" if retrying or held else "-"
    status = inline.run("status", env=env).out
    assert re.search(rf"total +0 +{retrying} +{held} +{dead} +{oldest}", re.sub(r"60\.\d", "60", status)), status
    assert ("is retrying 1 event, and 1 more is held" in status) == bool(retrying), status
    data = inline.run("status", "--json", env=env).json
    assert (data["retrying"], data["held"], data["dead_letters"]) == (retrying, held, dead)
    assert (data["waiting"], (data["oldest_age_seconds"] or 0) // HOUR) == (retrying + held, bool(retrying or held))
    overview = events.go("now").assert_text(
        f"Pending 0 Retrying {retrying} Held {held} Dead letters {dead}",
        f"Oldest waiting event {'1 h 0 min' if retrying or held else ''}",
    )
    assert "per second" not in overview.text
    metrics = scrape(dashboard)
    values = dict(re.findall(r'pillarbox_outbox_events\{outbox="shop",state="(\w+)"\} (\d+)', metrics))
    assert values == {"pending": "0", "retrying": str(retrying), "held": str(held), "dead_letters": str(dead)}
    (seconds,) = re.findall(r"pillarbox_outbox_oldest_waiting_seconds\{.*\} (\d+)", metrics)
    assert int(seconds) // HOUR == bool(retrying or held)

    # The relay and the consumers have exited, which is not part of the incident.
    lines = [line for line in metrics.splitlines() if not re.search("no-relay|consumer-down", line)]
    assert_only_these_alerts_fire("\n".join(lines), incident.alerts, tmp_path)


def test_an_event_is_not_shown_as_sent_while_an_inbox_does_not_respond(dashboard: DashboardHarness) -> None:
    fail_in_stock(dashboard, NO_RETRY, "bad", "bad")
    with dashboard.engine.begin() as connection:
        event_id = connection.exec_driver_sql("SELECT event_id FROM pillarbox_inbox_parked").scalar()
        connection.exec_driver_sql("ALTER TABLE pillarbox_inbox_parked RENAME COLUMN source TO unreadable")
    for path in ("events", f"event?id={event_id}"):
        text = dashboard.open(path).text
        assert re.findall(r"(?<![a-z])sent\b(, consumers not checked)?", text) == [", consumers not checked"] * 2, text


def test_an_event_that_a_consumer_has_discarded_is_not_shown_as_sent(
    dashboard: DashboardHarness, inline: Inline
) -> None:
    fail_in_stock(dashboard, NO_RETRY, "bad")
    dashboard.open("failures").assert_text("last failure")
    assert inline.run("failures", "discard", "--all", "--yes", "--reason", "test", env=dashboard.shop.env).code == 0
    (event,) = inline.run("find", "--json", env=dashboard.shop.env).json["events"]
    assert (event["state"], event["relay_state"]) == ("DISCARDED", "SENT")
    dashboard.open("events").assert_text("discarded in stock")
