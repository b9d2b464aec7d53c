"""Fixtures of the acceptance tests: the command line in an empty folder, and a database with events in it."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.acceptance.planted import World, open_world
from tests.acceptance.processes import Cli, Inline
from tests.acceptance.shop import Shop


@pytest.fixture
def cli(tmp_path: Path) -> Cli:
    """Real processes. About a second each: for what only a process shows."""
    return Cli(tmp_path)


@pytest.fixture
def inline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Inline:
    """The command line in this process: for many small cases."""
    return Inline(tmp_path, monkeypatch, capsys)


@pytest.fixture
def shop(tmp_path: Path) -> Shop:
    """A SQLite database with outbox and inbox, and an embedded broker beside it; both still without events."""
    return Shop.made(f"sqlite:///{tmp_path / 'shop.db'}", f"embedded:///{tmp_path / 'log.db'}")


@pytest.fixture
def world(request: pytest.FixtureRequest, inline: Inline) -> Iterator[World]:
    """Orders, a broker and a consumer; to choose servers, parametrise it with `planted.PAIRS` and `indirect=True`."""
    with open_world(request, inline, getattr(request, "param", "sqlite+embedded")) as found:
        yield found
