"""Tenants have the same consumer names, and can have the same masked URL. `test_layouts.py` covers each command."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine

from pillarbox import Pillarbox
from pillarbox.cli import main
from pillarbox.cli.command import Application
from pillarbox.core.retention.sql.lock import create_prune_lock
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.effects import Effects
from pillarbox.ops.dashboard.cache import CachedQuery
from pillarbox.ops.dashboard.sources import Sources
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.cli.shop import parked_event
from tests.support.layouts.deployment import Deployment, Half, open_deployment
from tests.support.layouts.rows import create_consumer, publish


@pytest.fixture
def tenants(request: pytest.FixtureRequest, postgres_url: str, tmp_path: Path) -> Iterator[Deployment]:
    """Return two tenants. In each, the consumer `stock` has a dead letter with the same event ID."""
    with open_deployment(getattr(request, "param", "search_path"), postgres_url, tmp_path) as deployment:
        for half in deployment.halves:
            half.shop.park(parked_event("e1", "invalid", f"no stock at {half.name}"))
        yield deployment


@pytest.mark.long
@pytest.mark.parametrize(
    "tenants", ["search_path", pytest.param("connect_args", marks=pytest.mark.long)], indirect=True
)
def test_a_pause_stops_both_tenants_and_one_can_be_resumed(tenants: Deployment) -> None:
    acme, globex = map(create_consumer, tenants.halves)
    with acme.start(), globex.start():
        wait_until(lambda: all(half.shop.rows("SELECT 1 FROM pillarbox_inbox_consumer") for half in tenants.halves))
        paused = tenants.run("pause", "stock", "--reason", "test", "--json")
        for half in tenants.halves:
            half.shop.add_events(10)
            publish(half)

        assert tenants.run("resume", "stock", "--outbox", "globex").code == 0
        wait_until(lambda: globex.stats.applied == 10)

    assert (paused.code, paused.json["processes"], acme.stats.applied) == (0, 2, 0)


@pytest.mark.long
@pytest.mark.parametrize("tenants", ["connect_args"], indirect=True)
def test_status_asks_each_tenants_own_database_broker(tenants: Deployment) -> None:
    def handle_one_event(half: Half) -> None:
        half.shop.add_events(1)
        publish(half)
        consumer = create_consumer(half)
        with consumer.start():
            wait_until(lambda: consumer.stats.applied)

    for half, waiting in zip(tenants.halves, (1, 2), strict=True):
        handle_one_event(half)
        half.shop.add_events(waiting)
        publish(half)

    outboxes = tenants.run("status", "--json").json["outboxes"]

    assert {entry["outbox"]: entry["result"]["waiting"] for entry in outboxes} == {"acme": 1, "globex": 2}


def test_one_tenants_pruner_does_not_lock_out_the_other_tenant(tenants: Deployment) -> None:
    engine = create_own_engine(tenants.halves[0].shop.database)
    lock = create_prune_lock(engine)
    assert lock.try_acquire()

    outboxes = tenants.run("prune", "--json").json["outboxes"]
    lock.release()
    engine.dispose()

    assert {entry["outbox"]: entry["exit_code"] for entry in outboxes} == {"acme": 4, "globex": 0}


def test_a_tenants_pages_never_offer_another_tenants_dead_letter(
    tenants: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tenants.open_dashboard("/acme/events?q=invalid") as page:
        assert "no stock at globex" not in page.assert_text("no stock at acme").text
        page.click("Discard…").assert_text("(outbox acme)")

    monkeypatch.setattr(Sources, "status", lambda _sources: CachedQuery())  # The status is still being read.
    with tenants.open_dashboard("/acme/failures") as page:
        assert "no stock at globex" not in page.assert_text("no stock at acme").text


def test_a_command_that_a_tenants_page_suggests_selects_that_tenant(tenants: Deployment) -> None:
    with tenants.open_dashboard("/acme/") as page:
        page.assert_text("pillarbox failures replay --outbox acme --consumer stock")


def test_two_unnamed_inboxes_with_one_masked_url_are_refused(tenants: Deployment, inline: Inline) -> None:
    acme, globex = (half.shop.database for half in tenants.halves)

    for command in ("status", "failures list", "pause stock --reason test"):
        refused = inline.run(
            *command.split(), "--database", acme.removesuffix(",public"), "--inbox", acme, "--inbox", globex
        )
        assert (refused.code, "[outboxes.NAME]" in refused.err) == (3, True), refused


def test_status_counts_two_inboxes_of_a_consumer_but_not_one_inbox_twice(tenants: Deployment, inline: Inline) -> None:
    acme, globex = (half.shop.database for half in tenants.halves)

    def count_dead_letters(inbox: str) -> int:
        return int(inline.run("status", "--json", "--database", acme, "--inbox", inbox).json["dead_letters"])

    assert count_dead_letters(globex) == 2
    assert count_dead_letters(acme.removesuffix(",public")) == 1


def test_status_counts_the_dead_letters_of_a_cloned_tenant(tenants: Deployment, inline: Inline) -> None:
    acme, globex = (half.shop.database for half in tenants.halves)
    for url in (acme, globex):
        with create_engine(url, poolclass=NullPool).begin() as connection:
            connection.exec_driver_sql("UPDATE pillarbox_inbox_parked SET parked_at = '2026-01-01'")

    assert inline.run("status", "--json", "--database", acme, "--inbox", globex).json["dead_letters"] == 2


def test_an_applications_consumer_does_not_hide_the_other_tenant(
    tenants: Deployment, capsys: pytest.CaptureFixture[str]
) -> None:
    box = Pillarbox(tenants.halves[0].shop.database, broker="database")
    box.consumer("stock", sources=["orders"])
    settings = {"outboxes": {half.name: {"database": half.setting} for half in tenants.halves}}

    with pytest.raises(SystemExit):
        main(["failures", "list", "--consumer", "stock", "--json"], Application(settings, lambda: box.consumers, {}))

    assert capsys.readouterr().out.count("no stock at") == 2


def test_an_effect_that_both_tenants_have_is_resolved_only_with_a_selection(tenants: Deployment) -> None:
    def charge(_key: str) -> None:
        raise TimeoutError("the bank did not respond")

    for half in tenants.halves:
        engine = create_own_engine(half.shop.database)
        with suppress(TimeoutError):
            Effects("stock", engine).call("e1", "charge", charge)
        engine.dispose()
    (effect,) = tenants.run("effects", "list", "--outbox", "acme", "--json").json["effects"]

    assert tenants.run("effects", "resolve", effect["id"], "--done", "null").code == 2
    assert tenants.run("effects", "resolve", effect["id"], "--done", "null", "--outbox", "globex").code == 0
    states = [half.shop.rows("SELECT state FROM pillarbox_inbox_effect") for half in tenants.halves]
    assert states == [[("unknown",)], [("done",)]]
