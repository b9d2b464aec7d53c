"""Operators pause and resume a consumer on the consumers page."""

from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, NullPool, create_engine

from pillarbox import install
from pillarbox.core.inbox.sql import heartbeats, pauses
from pillarbox_lab.ports import free_port
from services.waiting import wait_until
from tests.support.ops.dashboard import HOSTILE, DashboardHarness

STOPPED = "handlers have stopped"


def write_heartbeat(engine: Engine, instance: str = "host-1", **fields: Any) -> None:
    with engine.begin() as connection:
        heartbeats.write(connection, "stock", instance, heartbeats.Report(sources=["orders"], **fields))


def read_pause(engine: Engine) -> pauses.Pause:
    with engine.connect() as connection:
        return pauses.read_open(connection)["stock"]


def test_the_buttons_pause_and_resume_a_consumer(dashboard: DashboardHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pillarbox.core.inbox.sql.heartbeats.INTERVAL_SECONDS", 0.1)
    monkeypatch.setattr("pillarbox.core.consumer.threads.heartbeat.WATCH_SECONDS", 0.1)
    consumer = dashboard.consumer()
    with consumer.start(60):
        form = dashboard.open("consumers").click("Pause…").assert_text("retention", "idempotency keys")
        page = form.send(reason="bad release")
        wait_until(lambda: STOPPED in page.go("consumers").text)

        dashboard.add("order 1")
        dashboard.relay().run(until_empty=True)
        form = page.go("now").assert_text("ann: bad release").click("Review and resume").click("Resume…")
        assert consumer.stats.applied == 0

        form.send()
        wait_until(lambda: consumer.stats.applied)

    log = page.go("log").text
    assert log.count("Requested a pause") == log.count("Ended a pause") == 1


def test_handlers_count_as_stopped_only_when_every_process_has_confirmed(
    dashboard: DashboardHarness, tmp_path: Path
) -> None:
    tenant_url = f"sqlite:///{tmp_path / 'tenant.db'}"
    tenant = create_engine(tenant_url, poolclass=NullPool)
    install(tenant, ["inbox"])
    write_heartbeat(dashboard.engine, "host-1")
    write_heartbeat(tenant, "host-2", paused=True)
    page = dashboard.open("consumers", inboxes=[tenant_url]).click("Pause…").send()

    write_heartbeat(dashboard.engine, "host-1", confirmed_pause=read_pause(dashboard.engine).id)
    assert STOPPED not in page.go("consumers").assert_text("have not confirmed the pause: host-2").text

    unavailable_url = f"postgresql+psycopg://nobody@127.0.0.1:{free_port()}/nothing"
    assert STOPPED not in dashboard.open("consumers", inboxes=[unavailable_url]).assert_text("may still run").text

    write_heartbeat(tenant, "host-2", confirmed_pause=read_pause(tenant).id)
    page.go("consumers").assert_text(STOPPED)


def test_a_replay_waits_for_a_resume_only_if_the_consumer_is_paused_in_all_its_databases(
    dashboard: DashboardHarness, tmp_path: Path
) -> None:
    tenant_url = f"sqlite:///{tmp_path / 'tenant.db'}"
    tenant = create_engine(tenant_url, poolclass=NullPool)
    install(tenant, ["inbox"])
    write_heartbeat(tenant, "host-2")
    dashboard.add("a", payload={"poison": "no"})
    dashboard.relay().run(until_empty=True)
    with dashboard.consumer().start() as running:
        running.wait_until(lambda: running.stats.dead == 1, timeout=60)
    write_heartbeat(dashboard.engine)

    for engine, waits in ((tenant, False), (dashboard.engine, True)):
        with engine.begin() as connection:
            pauses.begin(connection, "stock", by="ann", reason="bad release")
        form = dashboard.open("failures", inboxes=[tenant_url]).click("Replay…")
        assert ("wait until you resume" in form.text) == waits


def test_a_viewer_sees_a_pause_but_cannot_start_or_end_one(dashboard: DashboardHarness) -> None:
    write_heartbeat(dashboard.engine)
    page = dashboard.open("consumers", user="viewer")
    assert "Pause…" not in page.text
    assert page.go("pause?consumer=stock").status == 403

    dashboard.open("pause?consumer=stock").send(reason=HOSTILE)

    page = page.go("consumers").assert_text("stock is paused")
    assert "<script>alert" not in page.response.text
    assert "Resume…" not in page.text
    assert page.go("resume?consumer=stock").status == 403


def test_an_old_form_does_not_end_a_newer_pause(dashboard: DashboardHarness) -> None:
    write_heartbeat(dashboard.engine)
    form = dashboard.open("pause?consumer=stock").send().click("Resume…")
    with dashboard.engine.begin() as connection:
        pauses.end(connection, "stock", by="bob", reason="fixed")
        pauses.begin(connection, "stock", by="bob", reason="still broken")

    form.send().assert_text("Nothing was done")

    assert read_pause(dashboard.engine).by == "bob"
