"""The consumers in an application's lifespan wait for their CPU budget before they start a handler."""

from unittest.mock import Mock

import pytest

from pillarbox import Event, Pillarbox, Received, sqlite_engine
from pillarbox.support.process.cpu_budget import CpuBudget
from services.waiting import wait_until


@pytest.mark.parametrize("driver", ["sqlite", "sqlite+aiosqlite"])
def test_a_handler_starts_only_after_its_pause(driver: str, sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    budget, remaining_pauses = CpuBudget(0.001), list[float]()
    monkeypatch.setattr("pillarbox.application.EMBEDDED_CONSUMERS", budget)
    monkeypatch.setattr(budget, "charge", charge := Mock(wraps=budget.charge))
    pillarbox = Pillarbox(
        sqlite_url.replace("sqlite", driver, 1), broker="database", run_relay=True, run_consumers=True
    )
    pillarbox.install()

    def handle(event: Received) -> None:
        remaining_pauses.append(budget.pause_seconds())

    async def handle_async(event: Received) -> None:
        handle(event)

    pillarbox.consumer("search", sources=["items"]).on("t")(handle if driver == "sqlite" else handle_async)
    engine = sqlite_engine(sqlite_url)
    with engine.begin() as connection:
        pillarbox.add_all(connection, [Event({}, type="t", key="a") for _ in range(2)], to="items")
    with pillarbox.running():
        wait_until(lambda: len(remaining_pauses) == 2, 30)
    engine.dispose()
    assert charge.call_count >= 2
    assert remaining_pauses == [0, 0]
