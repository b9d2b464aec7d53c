"""A bulk action shows every error that it covers, and changes only those events."""

import re
from uuid import uuid4

from sqlalchemy import text
from sqlalchemy.orm import Session

from pillarbox import Consumer, Event, FailurePolicy, Outbox, Received
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.cli.shop import parked_event
from tests.support.ops.dashboard import DashboardHarness, on_servers
from tests.support.ops.failing_consumers import NO_RETRY

GONE, UNAVAILABLE = (f"RuntimeError: the warehouse answered {status}" for status in (410, 503))


def park(dashboard: DashboardHarness, *errors: str) -> None:
    dashboard.shop.park(*(parked_event(str(uuid4()), None, error) for error in errors))


def test_discarding_one_status_leaves_the_events_with_another(dashboard: DashboardHarness) -> None:
    park(dashboard, GONE, *[UNAVAILABLE] * 7)

    page = dashboard.open("failures").assert_text("8 failed events, 2 reasons", GONE, UNAVAILABLE)
    form = page.click("Discard…").assert_text("Discard 7 events permanently?", UNAVAILABLE)
    assert GONE not in form.text
    form.send(number="7")

    assert dashboard.shop.rows("SELECT error FROM pillarbox_inbox_parked") == [(GONE,)]


def test_a_form_for_several_groups_shows_each_error_with_its_count(dashboard: DashboardHarness) -> None:
    park(dashboard, GONE, *[UNAVAILABLE] * 7)

    link = dashboard.open("failures").click("Discard…").response.url.copy_remove_param("why")
    form = dashboard.open(f"discard?{link.query.decode()}")

    form.assert_text(f"7 events order.created {UNAVAILABLE}", f"1 event order.created {GONE}")


def test_a_group_shows_its_different_texts_unless_they_are_hidden(dashboard: DashboardHarness, inline: Inline) -> None:
    park(dashboard, *(f"ValueError: bank {number}" for number in range(7) for _ in range(2)))  # Any five are shown.
    others = "and 4 more with other numbers, IDs or SQL parameters"

    page = dashboard.open("failures").assert_text("1 reason")
    for shown in (page, page.click("Discard…")):
        shown.assert_text("2 × ValueError: bank", others)  # noqa: RUF001
    assert "bank" not in dashboard.open("failures", payloads="nobody").click("Discard…").text
    assert "bank" not in dashboard.open("failures", payloads="nobody").text

    preview = inline.run("failures", "discard", "--all", "--dry-run", "--reason", "test", env=dashboard.shop.env)
    assert len(re.findall(r"2 x ValueError: bank \d", preview.err)) == 5


def test_the_command_shows_every_error_however_many_there_are(dashboard: DashboardHarness, inline: Inline) -> None:
    errors = [f"ApiError: code {number}." for number in range(1_010)]
    for start in range(0, len(errors), 101):
        park(dashboard, *errors[start : start + 101])

    preview = inline.run("failures", "discard", "--all", "--dry-run", "--reason", "test", env=dashboard.shop.env)

    assert set(re.findall(r"ApiError: code \d+\.", preview.err)) == set(errors)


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
