"""Fixtures for the acceptance tests: the command line in an empty folder, and a database with an outbox."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cli.fixtures import cli as cli
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.pipeline import Pipeline, open_pipeline
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop


@pytest.fixture
def shop(tmp_path: Path) -> Shop:
    """Return an empty SQLite database with the outbox and inbox tables, and a database broker in another file."""
    return Shop.create(f"sqlite:///{tmp_path / 'shop.db'}", f"database+sqlite:///{tmp_path / 'log.db'}")


@pytest.fixture
def pipeline(request: pytest.FixtureRequest, inline: Inline) -> Iterator[Pipeline]:
    """Return a shop with orders and a consumer. Parametrize it indirectly with `PAIRS` to choose the servers."""
    with open_pipeline(request, inline, getattr(request, "param", "sqlite+database")) as pipeline:
        yield pipeline
