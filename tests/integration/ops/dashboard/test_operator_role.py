"""The grants that the doctor prints for an operator are enough for the dashboard and for the commands that repair."""

from __future__ import annotations

import re
from contextlib import ExitStack
from datetime import UTC, datetime

import pytest

from pillarbox.core.inbox.sql import heartbeats
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop, parked_event
from tests.support.ops.dashboard import SCREENS, DashboardHarness
from tests.support.ops.doctor import DoctorHarness


@pytest.mark.long
@pytest.mark.usefixtures("dashboard")  # It makes pages wait for their queries.
@pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
def test_an_operator_can_use_the_dashboard_and_repair_events(
    database_url: str, inline: Inline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.ops.dashboard.actions.CANARY_TIMEOUT", 0)  # No relay is running.
    doctor, shop = DoctorHarness(database_url), Shop(database_url, "database")
    _, discarded, replayed = shop.add_events(3)
    shop.dead_letter_all()
    (scheduled,) = shop.add_events(1, available_at=datetime(2100, 1, 1, tzinfo=UTC))
    shop.park(parked_event("a-1", "a", "KeyError: a"))
    with doctor.user() as (name, url), ExitStack() as stack:
        stack.callback(doctor.engine.dispose)
        doctor.apply_fix(doctor.assert_verdict("privileges", "fail", roles={"operator": name}))
        doctor.assert_verdict("privileges", "pass", roles={"operator": name})
        operator = Shop(url, "database")

        for command in (
            ("failures", "replay", replayed),
            ("failures", "replay", "a-1"),
            ("failures", "discard", discarded, "--reason", "spam"),
            ("cancel", scheduled, "--reason", "paid"),
            ("redirect", "orders", "sales", "--yes"),
            ("erase", "order", "1", "--yes"),
        ):
            result = inline.run(*command, env=operator.env)
            assert result.code == 0, result.err

        shop.add_events(1, to="billing")
        shop.dead_letter_all("too large")
        dashboard = DashboardHarness(operator, stack)
        for page in map(dashboard.open, set(SCREENS) - {"doctor"}):
            assert page.status == 200
            assert not re.search("(permission|command) denied", page.text)
        dashboard.open("failures").click("Replay…").send().go("log").assert_text("it is fixed")

        with doctor.engine.begin() as connection:
            heartbeats.write(connection, "stock", "host-1", heartbeats.Report(sources=["orders"]))
        dashboard.open("consumers").click("Pause…").send().click("Resume…").send().assert_text("Ended a pause")
