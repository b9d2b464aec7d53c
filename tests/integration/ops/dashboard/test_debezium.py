"""The dashboard of an outbox that Debezium publishes."""

import pytest

from pillarbox.core.relay.sql.debezium import use_connector
from tests.support.ops.dashboard import SCREENS, DashboardHarness


@pytest.mark.long
@pytest.mark.parametrize("dashboard", ["postgres", "mysql"], indirect=True)
def test_dashboard_does_not_report_an_unchecked_connector_as_healthy(dashboard: DashboardHarness) -> None:
    with dashboard.engine.begin() as connection:
        use_connector(connection, "shop")
    (added,) = dashboard.add("a")

    assert {dashboard.open(screen).status for screen in SCREENS} == {200}
    assert "No problems found" not in dashboard.open("now").assert_text("pillarbox debezium check").text
    dashboard.open(f"event?id={added}").assert_text("Debezium may have published it")
