from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.cli.fixtures import cli, inline  # noqa: F401 - fixtures
from tests.support.cli.shop import Shop
from tests.support.ops.dashboard import DashboardHarness


@pytest.fixture
def dashboard(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[DashboardHarness]:
    """Return a dashboard on SQLite or on the parametrized server. It waits for queries and caches nothing."""
    for name in (
        "cache.WAIT_SECONDS",
        "cache.SHORT_WAIT_SECONDS",
        "screens.SHORT_WAIT_SECONDS",
        "site.SHORT_WAIT_SECONDS",
        "sources.WAIT_SECONDS",
    ):
        monkeypatch.setattr(f"pillarbox.ops.dashboard.{name}", 60)
    monkeypatch.setattr("pillarbox.ops.dashboard.actions.CANARY_TIMEOUT", 60)
    monkeypatch.setattr("pillarbox.ops.dashboard.cache.CACHE_SECONDS", 0)
    database = request.getfixturevalue(f"{getattr(request, 'param', 'sqlite')}_url")
    with ExitStack() as stack:
        yield DashboardHarness(Shop.create(database, f"database+sqlite:///{tmp_path / 'log.db'}"), stack)
