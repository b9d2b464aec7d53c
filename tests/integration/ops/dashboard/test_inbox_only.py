"""The operators' tools work for a service that only consumes, and never ask it for a relay."""

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace
from uuid import uuid4

import pytest

from pillarbox import install
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.ops.status.wiring import collect_backlog
from pillarbox.ops.telemetry.backlog import BacklogCache
from pillarbox.ops.telemetry.metrics import RelayCollector
from pillarbox.support.config import Config
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop, parked_event
from tests.support.ops.dashboard import SCREENS, DashboardHarness
from tests.support.paths import ROOT

EVENT_ID = str(uuid4())
on_servers = pytest.mark.parametrize(
    "service", [pytest.param(name, marks=pytest.mark.services) for name in ("postgres", "mysql")], indirect=True
)


@pytest.fixture
def service(request: pytest.FixtureRequest, dashboard: DashboardHarness, inline: Inline) -> Iterator[DashboardHarness]:
    """A database with only an inbox, whose consumer has one dead letter. `dashboard` is the producer."""
    server = getattr(request, "param", None)
    url = request.getfixturevalue(f"{server}_url") if server else f"sqlite:///{inline.folder / 'stock.db'}"
    install(url, ["inbox"])
    with ExitStack() as stack:
        service = DashboardHarness(Shop(url, dashboard.shop.broker), stack)
        service.shop.park(parked_event(EVENT_ID, "a", "KeyError: 'sku'"))
        with service.engine.begin() as connection:
            # A scheduled consumer is not reported as down, however long the test takes.
            report = heartbeats.Report(sources=["orders"], stopped=True, interval=3_600)
            heartbeats.write(connection, "stock", "host-1", report)
        yield service


@pytest.mark.long
@on_servers
def test_the_commands_need_only_the_inbox(service: DashboardHarness, inline: Inline) -> None:
    run = partial(inline.run, env=service.shop.env)
    assert run("ack", "consumer-dead-letters", "--reason", "looking").code == 0
    status = run("status")
    assert status.code == 0
    assert all(text in status.out for text in ("KeyError", "looking", "this database has no outbox"))
    assert "relay" not in status.out
    doctor = run("doctor").out
    assert "has 1 dead letter" in doctor
    assert not any(text in doctor for text in ("PB-006", "pillarbox relay", "pillarbox init")), doctor
    assert run("trace", EVENT_ID, "--json").json["gaps"] == []
    assert EVENT_ID in run("find", "--error", "KeyError").out
    assert EVENT_ID in run("failures", "list").out
    assert "shop.py" in run("failures", "show", EVENT_ID).out
    assert run("failures", "replay", EVENT_ID).out == "Replayed 1 event.\n"
    assert run("discard-unfinished", "--reason", "copy", "--dry-run", "--json").json["parked"] == 1
    assert run("retire", "stock", "--reason", "gone", "--yes").code == 0
    assert run("status", "--json").json["findings"] == []


def test_the_tab_counts_each_consumer_with_a_problem_once(service: DashboardHarness) -> None:
    with service.engine.begin() as connection:
        for name in ("mailer", "audit"):
            heartbeats.write(
                connection, name, name, heartbeats.Report(sources=["orders"], stopped=True, interval=3_600)
            )
    for name in ("mailer", "stock"):
        service.shop.park(parked_event(str(uuid4()), "b", "TimeoutError"), consumer=name)
    service.open().assert_text("Consumers 2 Doctor", "Consumer mailer has 1 dead letter")


@on_servers
@pytest.mark.long
def test_the_dashboard_shows_and_audits_with_only_the_inbox(service: DashboardHarness) -> None:
    overview = service.open().assert_text("has 1 dead letter", "Dead letters 1")
    assert "Relays" not in overview.text
    for screen in (*SCREENS, f"event?id={EVENT_ID}"):
        page = overview.go(screen)
        assert page.status == 200
        assert not any(text in page.text for text in ("PB-006", "No response", "Not everything")), page.text
    overview.click("Acknowledge").send(reason="looking").assert_text("Acknowledged by ann")
    form = overview.click("Review and replay").click("Discard…")
    assert form.send(number="1").go("log").text.count("Discarded 1 event") == 1
    form.send(number="1").assert_text("ann acted first")


def test_the_metrics_satisfy_the_alerts_without_describing_an_outbox(service: DashboardHarness) -> None:
    cache = BacklogCache(partial(collect_backlog, Config(database=service.shop.database)))
    wait_until(lambda: cache.latest().diagnosis is not None)
    exporter = SimpleNamespace(snapshots=tuple, backlogs=lambda: {"stock": cache.latest()})
    values = {sample.name: sample.value for metric in RelayCollector(exporter).collect() for sample in metric.samples}
    assert (values["pillarbox_subscription_dead_letters"], values["pillarbox_outbox_refresh_errors_total"]) == (1, 0)
    assert "pillarbox_outbox_relays" not in values
    alerts = (ROOT / "deploy/alerts.yaml").read_text()
    assert alerts.partition("absent(max_over_time(")[2].partition("[")[0] in values


def test_unused_outbox_tables_need_no_relay_until_an_event_is_added(service: DashboardHarness, inline: Inline) -> None:
    install(service.engine)
    for command in ("status", "doctor"):
        assert "No relay" not in inline.run(command, env=service.shop.env).out
    service.add("a")
    assert "No relay is running" in inline.run("status", env=service.shop.env).out


def test_a_wrong_or_forgotten_table_prefix_is_still_an_error(service: DashboardHarness, inline: Inline) -> None:
    inline.run("status", "--table-prefix", "shop_", env=service.shop.env).assert_stderr("PB-006")
    install(service.engine, table_prefix="shop_")
    inline.run("status", env=service.shop.env).assert_stderr("PB-006")
