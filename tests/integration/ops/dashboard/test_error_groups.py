"""A bulk action shows every error that it covers, and changes only those events."""

import re
from uuid import uuid4

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from pillarbox import Consumer, Event, FailurePolicy, Outbox, Received
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.cli.shop import parked_event
from tests.support.ops.dashboard import DashboardHarness, on_servers
from tests.support.ops.failing_consumers import NO_RETRY

GONE, UNAVAILABLE = (f"RuntimeError: the warehouse answered {status}" for status in ("410 Gone", "503 Unavailable"))


def park(dashboard: DashboardHarness, *errors: str) -> None:
    dashboard.shop.park(*(parked_event(str(uuid4()), None, error) for error in errors))


def test_discarding_one_status_leaves_the_events_with_another(dashboard: DashboardHarness) -> None:
    park(dashboard, GONE, *[UNAVAILABLE] * 7)

    page = dashboard.open("failures").assert_text("8 failed events, 2 reasons", GONE, UNAVAILABLE)
    form = page.click("Discard…").assert_text("Discard 7 events permanently?", UNAVAILABLE)
    assert GONE not in form.text
    form.send(number="7")

    assert dashboard.shop.rows("SELECT error FROM pillarbox_inbox_parked") == [(GONE,)]


def park_two_statuses(dashboard: DashboardHarness) -> None:
    """Park ten errors with 410 and six with 503. Each order's number contains the other status."""
    park(dashboard, *(f"RuntimeError: the warehouse returned a 410 for order 503{n}" for n in range(10)))
    park(dashboard, *(f"RuntimeError: the warehouse returned a 503 for order 410{n}" for n in range(6)))


def list_statuses(dashboard: DashboardHarness) -> list[str]:
    return [str(error).split()[5] for (error,) in dashboard.shop.rows("SELECT error FROM pillarbox_inbox_parked")]


def test_the_dashboard_shows_each_shared_code_and_discards_only_the_chosen_one(dashboard: DashboardHarness) -> None:
    park_two_statuses(dashboard)

    page = dashboard.open("failures").assert_text("16 failed events, 1 reason")
    for shown in (page, page.click("Discard…")):
        shown.assert_text("410 in 10 events", "503 in 6 events")
    form = page.click("discard these…").assert_text("Discard 10 events permanently?")
    assert "returned a 503" not in form.text

    assert "410 in" not in dashboard.open("failures", payloads="nobody").text
    assert dashboard.open(f"discard?{form.response.url.query.decode()}", payloads="nobody").status == 403
    form.send(number="10")
    assert list_statuses(dashboard) == ["503"] * 6


def test_the_command_shows_each_shared_code_and_discards_only_the_chosen_one(
    dashboard: DashboardHarness, inline: Inline
) -> None:
    park_two_statuses(dashboard)
    env = dashboard.shop.env

    listed = inline.run("failures", "list", "--group-by", "reason", env=env).out
    preview = inline.run("failures", "discard", "--all", "--dry-run", "--reason", "test", env=env).out
    for shown in (listed, preview):
        assert "returned a {1} for order {2} {1} is 410 in 10, 503 in 6 {2} is" in " ".join(shown.split())

    inline.run("failures", "discard", "--word", "410", "--yes", "--reason", "test", env=env)
    assert list_statuses(dashboard) == ["503"] * 6


def test_a_word_selects_the_failures_of_the_relay(dashboard: DashboardHarness, inline: Inline) -> None:
    for error in ("refused with 410", "refused with 4100"):
        dashboard.add("a" + error, "b" + error)
        dashboard.shop.dead_letter_all(error)

    dashboard.open("failures").click("discard these…").assert_text("Discard 2 events").send(number="2")

    assert (
        dashboard.shop.rows("SELECT error FROM pillarbox_parked WHERE state = 'DEAD'") == [("refused with 4100",)] * 2
    )


@pytest.mark.parametrize("table", ["pillarbox_inbox_parked", "pillarbox_parked"])
def test_a_retry_whose_error_has_changed_since_the_preview_is_skipped(dashboard: DashboardHarness, table: str) -> None:
    shop = dashboard.shop
    if table == "pillarbox_parked":
        dashboard.add("a", "b", "c")
        shop.dead_letter_all("returned a 410")
        shop.execute("UPDATE pillarbox_parked SET state = 'RETRY'")
        is_first = "id = 1"
    else:
        shop.park(*(parked_event(key, key, "returned a 410", delay=600) for key in "abc"))
        is_first = "event_id = 'a'"

    form = dashboard.open("failures").click("Discard…")
    shop.execute(f"UPDATE {table} SET error = 'returned a 503' WHERE {is_first}")

    form.send(number="3").assert_text("Discarded 2 events", "its error has changed since the preview")
    assert shop.rows(f"SELECT error FROM {table} WHERE state = 'RETRY'") == [("returned a 503",)]


def test_a_form_for_several_groups_shows_each_error_with_its_count(dashboard: DashboardHarness) -> None:
    park(dashboard, GONE, *[UNAVAILABLE] * 7)

    link = dashboard.open("failures").click("Discard…").response.url.copy_remove_param("why")
    form = dashboard.open(f"discard?{link.query.decode()}")

    form.assert_text(f"7 events order.created {UNAVAILABLE}", f"1 event order.created {GONE}")


def test_a_group_shows_its_values_unless_they_are_hidden(dashboard: DashboardHarness) -> None:
    park(dashboard, *(f"ValueError: bank {9070 + number}" for number in range(7) for _ in range(2)))

    page = dashboard.open("failures").assert_text("1 reason")
    for shown in (page, page.click("Discard…")):
        shown.assert_text("ValueError: bank {1}", *(f"{9070 + number} in 2 events" for number in range(7)))

    hidden = dashboard.open("failures", payloads="nobody")
    for shown in (hidden, hidden.click("Discard…")):
        assert not re.search(r"bank|907\d in", shown.text)


def test_an_order_whose_number_equals_the_selected_code_is_left_out_or_shown(
    dashboard: DashboardHarness, inline: Inline
) -> None:
    park(dashboard, *(f"RuntimeError: 订单{n}返回410" for n in range(30)), "RuntimeError: 订单410返回503")

    command = ("failures", "discard", "--word", "410", "--reason", "test")
    dry_run = inline.run(*command, "--dry-run", env=dashboard.shop.env).out
    prompt = inline.run(*command, env=dashboard.shop.env).err
    expected = "订单{1}返回{2} {1} varies: too many values to list {2} is 410 in 30, 503 in 1"
    for shown in (dry_run, prompt):
        assert expected in " ".join(shown.split())

    page = dashboard.open("failures").assert_text("订单{1}返回{2}", "410 in 30 events", "503 in 1 event")
    page.click("discard these…").assert_text("Discard 30 events", "订单{1}返回410").send(number="30")
    assert dashboard.shop.rows("SELECT error FROM pillarbox_inbox_parked") == [("RuntimeError: 订单410返回503",)]


@pytest.mark.parametrize("table", ["pillarbox_inbox_parked", "pillarbox_parked"])
def test_a_retry_with_a_new_request_id_is_discarded(dashboard: DashboardHarness, table: str) -> None:
    shop = dashboard.shop
    if table == "pillarbox_parked":
        dashboard.add("a")
        shop.dead_letter_all("timeout of request 81726354")
        shop.execute("UPDATE pillarbox_parked SET state = 'RETRY'")
    else:
        shop.park(parked_event("a", "a", "timeout of request 81726354", delay=600))

    form = dashboard.open("failures").click("Discard…").assert_text("81726354 can change with a retry")
    shop.execute(f"UPDATE {table} SET error = 'timeout of request 19283746'")

    form.send(number="1").assert_text("Discarded 1 event")
    assert shop.rows(f"SELECT error FROM {table} WHERE state = 'RETRY'") == []


def test_the_command_shows_every_error_however_many_there_are(dashboard: DashboardHarness, inline: Inline) -> None:
    errors = [f"ApiError{number}: failed." for number in range(1_010)]
    for start in range(0, len(errors), 101):
        park(dashboard, *errors[start : start + 101])

    preview = inline.run("failures", "discard", "--all", "--dry-run", "--reason", "test", env=dashboard.shop.env)

    assert set(re.findall(r"ApiError\d+: failed\.", preview.out)) == set(errors)


def test_a_card_keeps_its_id_when_a_larger_group_appears(dashboard: DashboardHarness) -> None:
    def read_card_ids() -> list[str]:
        return re.findall(r'<article id="(.*?)"', dashboard.open("failures").response.text)

    park(dashboard, GONE)
    (gone,) = read_card_ids()
    park(dashboard, UNAVAILABLE, UNAVAILABLE)

    larger, smaller = read_card_ids()
    assert smaller == gone != larger


@on_servers
def test_one_sql_error_with_different_parameters_is_one_group(dashboard: DashboardHarness) -> None:
    shop, names = dashboard.shop, ("ann", "bob", "cy")
    with dashboard.engine.begin() as connection:
        connection.execute(text("CREATE TABLE person (name VARCHAR(20) UNIQUE, city VARCHAR(20) NOT NULL)"))
        connection.execute(text("INSERT INTO person VALUES (:name, 'Oslo')"), [{"name": name} for name in names])
        events = [Event({"name": name, "city": city}, type="signed.up") for name in names for city in (None, "Rome")]
        Outbox().add_all(connection, events, to="orders")
    dashboard.relay().run(until_empty=True)

    failures = FailurePolicy(retry=NO_RETRY)
    consumer = Consumer("crm", database=shop.database, broker=shop.broker, sources=["orders"], failures=failures)

    @consumer.on("signed.up")
    def save(event: Received, session: Session) -> None:
        session.execute(text("INSERT INTO person VALUES (:name, :city)"), event.payload)

    with consumer.start(60):
        wait_until(lambda: len(shop.rows("SELECT 1 FROM pillarbox_inbox_parked WHERE state = 'DEAD'")) == 6)

    dashboard.open("failures").assert_text("6 failed events, 2 reasons").click("Replay…").assert_text("Replay 3 events")
