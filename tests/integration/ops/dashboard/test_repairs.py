"""An operator finishes each repair in the dashboard, whose pages and audit log state only what is true."""

from contextlib import closing
from types import SimpleNamespace
from uuid import uuid4

import pytest
from starlette.testclient import TestClient

from pillarbox import Event, Outbox
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.markers import Priority
from pillarbox.effects import Effects
from pillarbox.effects.calls import idempotency_key
from pillarbox.errors import DatabaseError
from pillarbox.ops import event_status
from pillarbox.ops.dashboard import DashboardOptions, User
from pillarbox.ops.dashboard.site import Site
from pillarbox.ops.dashboard.standalone import TokenLogin
from pillarbox.ops.status.monitor import Monitor
from pillarbox.support.config import Config
from pillarbox.support.text.commands import running_as
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop, parked_event
from tests.support.ops.dashboard import SECRET, DashboardHarness
from tests.support.ops.failing_shop import FailingShop
from tests.support.servers.rabbitmq_management import with_api

EVENT_ID, OTHER_ID = str(uuid4()), str(uuid4())
EFFECT_ID = idempotency_key("billing", EVENT_ID, "charge")


@pytest.mark.services
@pytest.mark.matrix("each_combination")
@pytest.mark.parametrize(
    ("dashboard", "broker", "inbox"),
    [
        ("sqlite", "rabbitmq", "mysql"),
        pytest.param("mysql", "kafka", "mysql", marks=[pytest.mark.kafka, pytest.mark.long]),
        pytest.param("mysql", "rabbitmq", "postgres", marks=pytest.mark.long),
    ],
    indirect=["dashboard"],
)
def test_an_operator_replays_discards_and_resolves(
    request: pytest.FixtureRequest, dashboard: DashboardHarness, broker: str, inbox: str
) -> None:
    url = request.getfixturevalue(f"{broker}_url")
    dashboard.shop = Shop(dashboard.shop.database, url if broker == "kafka" else with_api(url))
    topic = request.getfixturevalue("make_topic")(1) if broker == "kafka" else "orders"
    inbox_url = request.getfixturevalue(f"{inbox}_url")
    shop = FailingShop(dashboard, inbox_url, topic)

    with shop.consumer.start(60):
        shop.fail()
        page = dashboard.open("failures", inboxes=[inbox_url]).assert_text("410 in 25 events", "503 in 1 event")
        page.click("discard these…").send(number="25").assert_text("Discarded 25 events")

        form = page.go("waiting?key=42").click("Discard…").click("Discard them too…")
        form.assert_text("Discard 31 events permanently?", "30 events order.created").send(number="31")

        form = page.go("consumers").click("Resolve…").send(verdict="done", answer="")
        form.assert_text("The handler needs the call's result").send(verdict="done", answer="null")
        page.go("waiting?key=payment").click("Replay…").send().assert_text("failed again")
        form = page.go(f"event?id={shop.payment_id}").click("Correct the result")
        form.send(verdict="done", answer='{"id": "ch_7"}').assert_text("Corrected the result of an effect")
        page.go("waiting?key=payment").click("Replay…").send().assert_text("the consumer handled it")

        shop.is_repaired = True
        page.go("failures").click("Replay…").send().assert_text("the consumer handled it")
        shop.assert_repaired()

    assert event_status(inbox_url, shop.payment_id).consumers == {shop.consumer.name: "handled"}
    assert "Correct the result" not in page.go(f"event?id={shop.payment_id}").text
    assert page.go("log").text.count("Corrected the result of an effect") == 1


# Held events


def test_held_events_are_discarded_only_in_the_consumer_of_the_page(dashboard: DashboardHarness) -> None:
    for consumer, delay in (("stock", None), ("tax", 600)):
        held = [parked_event(f"held-{n}", "42") for n in range(30)]
        dashboard.shop.park(parked_event("first", "42", "KeyError", delay=delay), *held, consumer=consumer)

    form = dashboard.open("waiting").click("Discard…").click("Discard them too…")
    assert "still retrying" not in form.text
    form.send(number="31").assert_text("Discarded 31 events")

    assert dashboard.shop.rows("SELECT consumer, COUNT(*) FROM pillarbox_inbox_parked GROUP BY 1") == [("tax", 31)]


def test_a_dead_letter_keeps_holding_the_events_that_do_not_fit_into_one_form(
    dashboard: DashboardHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.ops.dashboard.previews.MAX_DELIVERIES", 4)
    dashboard.block("a", behind=6)

    form = dashboard.open("waiting").click("Discard…").click("Discard them too…")
    form.assert_text("The failed events stay").send(number="4")
    dashboard.relay().run(until_empty=True)
    assert dashboard.states() == {"DEAD": 1, "HELD": 2, "DISCARDED": 4}

    form.go(str(form.response.url)).send(number="3")
    dashboard.relay().run(until_empty=True)
    assert dashboard.states() == {"DISCARDED": 7}


def test_the_held_events_of_each_selected_failure_are_discarded(dashboard: DashboardHarness) -> None:
    dashboard.block("a", "b", behind=2)

    dashboard.open("discard?to=orders&held=1").send(number="6")
    assert dashboard.states() == {"DISCARDED": 6}


def test_a_replay_never_includes_the_held_events(dashboard: DashboardHarness) -> None:
    dashboard.block("a", behind=2)

    dashboard.open("replay?to=orders&held=1").assert_text("Replay 1 event?")


def test_the_page_of_one_key_has_no_other_key(dashboard: DashboardHarness) -> None:
    dashboard.shop.park(parked_event("a", "42", "KeyError: first"), parked_event("b", "420", "KeyError: second"))

    assert "second" not in dashboard.open("waiting?key=42").assert_text("first", "1 of 1").text


# Effects


def park_with_effect(dashboard: DashboardHarness, event_id: str) -> None:
    dashboard.add_effect_in_doubt(event_id)
    dashboard.shop.park(parked_event(event_id, event_id, "EffectInDoubtError: charge"), consumer="billing")
    dashboard.shop.execute("UPDATE pillarbox_inbox_parked SET cause = 'effect-in-doubt'")


def test_a_command_corrects_a_result_only_with_force_and_while_the_event_is_unfinished(
    dashboard: DashboardHarness, inline: Inline
) -> None:
    def resolve(*options: str) -> int:
        return inline.run("effects", "resolve", EFFECT_ID, *options, env=dashboard.shop.env).code

    park_with_effect(dashboard, EVENT_ID)
    assert resolve("--done", "") != 0
    assert resolve("--done", "null") == 0
    assert resolve("--done", "1") != 0
    assert resolve("--not-done", "--force") != 0
    assert resolve("--done", "2", "--force") == 0

    form = dashboard.open("failures").click("Replay…").click("Correct the result")
    dashboard.open("failures").click("Discard…").send(number="1")
    assert resolve("--done", "3", "--force") != 0
    form.send(verdict="done", answer="4").assert_text("Nothing was done")

    assert dashboard.shop.rows("SELECT answer FROM pillarbox_inbox_effect") == [("2",)]
    dashboard.open("log").assert_text("Corrected the result of an effect")
    dashboard.open(f"event?id={EVENT_ID}").assert_text("result corrected by")


def test_a_result_that_the_call_has_returned_cannot_be_replaced(dashboard: DashboardHarness, inline: Inline) -> None:
    Effects("billing", dashboard.engine).call(EVENT_ID, "charge", lambda key: 7)

    assert inline.run("effects", "resolve", EFFECT_ID, "--done", "8", "--force", env=dashboard.shop.env).code != 0
    dashboard.open(f"resolve?effect={EFFECT_ID}").assert_text("Nothing is left to do here")


@pytest.mark.parametrize(
    ("finished", "unfinished", "is_corrected"),
    [("billing", "stock", False), ("stock", "billing", True), ("stock", "tax", True), ("stock", None, False)],
)
def test_a_result_can_be_corrected_until_its_own_consumer_or_else_every_consumer_has_finished(
    dashboard: DashboardHarness, inline: Inline, finished: str, unfinished: str | None, is_corrected: bool
) -> None:
    def run(*arguments: str) -> int:
        return inline.run(*arguments, env=dashboard.shop.env).code

    for outcome in (["--not-done"], ["--done", "1"]):  # Only the last decision counts.
        dashboard.add_effect_in_doubt(EVENT_ID)
        assert run("effects", "resolve", EFFECT_ID, *outcome) == 0

    for consumer in filter(None, (finished, unfinished)):
        dashboard.shop.park(parked_event(EVENT_ID, "a", "KeyError"), consumer=consumer)
    assert run("failures", "discard", EVENT_ID, "--consumer", finished, "--reason", "test", "--yes") == 0

    assert (run("effects", "resolve", EFFECT_ID, "--done", "2", "--force") == 0) == is_corrected


def test_a_form_changes_nothing_after_a_command_has_resolved_its_effect(
    dashboard: DashboardHarness, inline: Inline
) -> None:
    park_with_effect(dashboard, EVENT_ID)
    form = dashboard.open("consumers").click("Resolve…")
    inline.run("effects", "resolve", EFFECT_ID, "--done", "1", env=dashboard.shop.env)

    form.send(verdict="done", answer="2").assert_text("Nothing was done, because the state had changed")

    assert dashboard.shop.rows("SELECT answer FROM pillarbox_inbox_effect") == [("1",)]


def test_only_the_effects_of_the_selected_events_prevent_their_replay(dashboard: DashboardHarness) -> None:
    park_with_effect(dashboard, EVENT_ID)
    park_with_effect(dashboard, OTHER_ID)
    page = dashboard.open(f"resolve?effect={EFFECT_ID}").send(verdict="not_done")

    assert "Resolve the effects" not in page.go(f"waiting?key={EVENT_ID}").click("Replay…").text
    page.go(f"waiting?key={OTHER_ID}").click("Replay…").assert_text("no Resolve the effects")
    page.go("failures").click("Replay…").assert_text("not all Resolve the effects")


def test_the_first_call_stays_in_the_timeline_after_it_was_repeated(dashboard: DashboardHarness) -> None:
    dashboard.add_effect_in_doubt(EVENT_ID)
    page = dashboard.open("consumers").click("Resolve…").send(verdict="not_done")
    Effects("billing", dashboard.engine).call(EVENT_ID, "charge", lambda key: 7)

    page.go(f"event?id={EVENT_ID}").assert_text("an earlier attempt was unknown", "TimeoutError", "done (attempt 2)")
    page.go(f"resolve?effect={EFFECT_ID}").assert_text("Nothing is left to do here")  # The call has returned it.


# Other statements


def test_the_audit_log_names_only_the_changed_events(dashboard: DashboardHarness) -> None:
    dashboard.shop.park(*(parked_event(f"event-{key}", key, "KeyError: 410", delay=600) for key in "abc"))
    form = dashboard.open("failures").click("Discard…")
    dashboard.shop.execute("UPDATE pillarbox_inbox_parked SET error = 'KeyError: 503' WHERE event_id = 'event-a'")

    form.send(number="3").go("log").assert_text("(event-b, event-c)")


def test_the_audit_log_names_only_the_event_that_was_tried_first(
    dashboard: DashboardHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.ops.dashboard.actions.CANARY_TIMEOUT", 0)
    dashboard.shop.park(*(parked_event(f"event-{key}", key, "KeyError") for key in "abc"))

    dashboard.open("failures").click("Replay…").send(first="1").go("log").assert_text("(event-a)")


def test_a_malformed_message_is_to_be_discarded_with_a_warning_about_the_order(dashboard: DashboardHarness) -> None:
    dashboard.shop.park(parked_event("first", "a", "MalformedMessageError: not JSON"), parked_event("held", "a"))

    page = dashboard.open().assert_text("Review and discard", "that key is out of order")

    assert 'class="button main" href="./discard' in page.go("failures").response.text


def test_each_replay_button_names_its_destination_and_selects_only_that(dashboard: DashboardHarness) -> None:
    with dashboard.engine.begin() as connection:
        event_id = Outbox().add(connection, Event({}, type="t"), to=["hooks", "audit"]).id
    dashboard.shop.dead_letter_all()

    page = dashboard.open(f"event?id={event_id}").assert_text("Replay to hooks…", "Replay to audit…")
    page.go(f"replay?id={event_id}&to=audit").assert_text("Replay 1 event?")


def test_a_shortened_list_says_how_many_there_are_and_suggests_a_command_for_the_same_inboxes(
    dashboard: DashboardHarness, inline: Inline
) -> None:
    inbox = Shop.create(f"sqlite:///{inline.folder / 'stock.db'}", dashboard.shop.broker)
    inbox.park(*(parked_event(f"own-{n}", None, f"Error{n}: failed") for n in range(52)))
    inbox.park(*(parked_event(f"same-{n}", None, "KeyError") for n in range(23)))

    page = dashboard.open("failures", inboxes=[inbox.database])

    page.assert_text("the first 50 of 53", "the first 20 of 23", f"--limit 1000 --inbox {inbox.database}")
    page.click("Discard…").assert_text("the first 8 of 23")


def test_the_standalone_dashboard_repeats_the_options_of_its_command(dashboard: DashboardHarness) -> None:
    dashboard.shop.park(parked_event("first", "a", "KeyError"))
    paths: list[str] = []
    with closing(Site(Config(database=dashboard.shop.database), DashboardOptions(), SECRET)) as site:
        with running_as("pillarbox --app shop:box", (("--outbox", "eu"),)):
            application = TokenLogin(site, User("ann", "operator"), paths.append, 60)

        page = TestClient(application, "http://localhost").get(paths[0])

    assert "pillarbox --app shop:box failures list --outbox eu --consumer stock" in page.text


def test_many_failing_rows_are_counted_and_mentioned_under_failures(dashboard: DashboardHarness) -> None:
    dashboard.shop.execute("INSERT INTO pillarbox_publication (publication) VALUES ('products')")
    markers = ", ".join(
        f"('products', {Priority.FAILED:d}, {n}, '', {n}, 'KeyError', '2026-01-01')" for n in range(150)
    )
    columns = "publication, priority, marker_id, source, row_key, error, marked_at"
    dashboard.shop.execute(f"INSERT INTO pillarbox_marker ({columns}) VALUES {markers}")

    for screen in ("now", "failures"):
        assert "No failed events" not in dashboard.open(screen).assert_text("at least 100 of the rows of products").text


def test_a_consumer_is_not_reported_as_down_for_the_time_of_a_database_outage(
    dashboard: DashboardHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_down() -> list[str]:
        return sorted(finding.subject for finding in monitor.status().findings if finding.cause == "consumer-down")

    def refuse(*arguments: object) -> None:
        raise DatabaseError("The server is down.")

    with dashboard.engine.begin() as connection:
        for name in ("live", "dead"):
            heartbeats.write(connection, name, name, heartbeats.Report(sources=["orders"]))

    now = [0.0]
    monkeypatch.setattr("pillarbox.ops.status.monitor.time", SimpleNamespace(monotonic=lambda: now[0]))
    monitor = Monitor(dashboard.engine)
    monitor.status()

    now[0] = 4_000
    with monkeypatch.context() as outage:
        outage.setattr("pillarbox.db.clock.read", refuse)
        with pytest.raises(DatabaseError):
            monitor.status()
    for name, age in (("live", "-1 hour"), ("dead", "-1 day")):
        dashboard.shop.execute(
            f"UPDATE pillarbox_inbox_consumer SET seen_at = datetime('now', '{age}') WHERE consumer = '{name}'"
        )

    assert list_down() == ["dead"]
    now[0] += 21
    assert list_down() == ["dead", "live"]
