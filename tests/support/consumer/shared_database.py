"""A database with the inbox table that several tests share, because creating one takes longer than running a test."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from sqlalchemy import Engine

from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from services.access import fresh_database
from tests.support.plugins.services_fixtures import require_server


@contextmanager
def shared_database(
    request: pytest.FixtureRequest, name: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Engine]:
    if name == "sqlite":
        with _with_inbox(f"sqlite:///{tmp_path_factory.mktemp('inbox') / 'test.db'}") as engine:
            yield engine
        return
    with fresh_database(require_server(request, name).url) as url, _with_inbox(url) as engine:
        yield engine


@contextmanager
def _with_inbox(url: str) -> Iterator[Engine]:
    engine = consumer_engine(url)
    try:
        install(engine, ["inbox"])
        yield engine
    finally:
        engine.dispose()
