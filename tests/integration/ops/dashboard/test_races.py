"""The result of an action names the events that it has not changed."""

from tests.support.ops.dashboard import DashboardHarness
from tests.support.ops.failing_consumers import RETRY_LATER, fail_in_stock


def test_a_discard_names_an_event_whose_retry_has_started_since_the_preview(dashboard: DashboardHarness) -> None:
    fail_in_stock(dashboard, RETRY_LATER, "bad")
    ((event_id,),) = dashboard.shop.rows("SELECT event_id FROM pillarbox_inbox_parked")
    form = dashboard.open("failures").click("Discard…")
    with dashboard.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE pillarbox_inbox_hold SET claim = 'a process'")

    result = form.send(number="1")

    result.assert_text("Nothing was done", f"skipped: {event_id} (stock: its handler may be running)")
    assert dashboard.shop.rows("SELECT event_id FROM pillarbox_inbox_parked") == [(event_id,)]
