"""Outbox fixtures. Each test module gets one database per server, which is emptied before each test."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from services.access import DATABASES, fresh_database
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.plugins.services_fixtures import require_server

EVERY_DATABASE = [
    pytest.param("sqlite"),
    *(pytest.param(name, marks=pytest.mark.services) for name in DATABASES),
]


@pytest.fixture(scope="module", params=EVERY_DATABASE)
def shared_outbox(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlOutbox]:
    """Yield the module's outbox. To select databases, parametrize this fixture with `indirect=True`."""
    if request.param == "sqlite":
        yield from _open_outbox(f"sqlite:///{Path(tmp_path_factory.mktemp('store')) / 'outbox.db'}")
        return
    with fresh_database(require_server(request, request.param).url) as url:
        yield from _open_outbox(url)


@pytest.fixture
def outbox(shared_outbox: SqlOutbox) -> SqlOutbox:
    shared_outbox.empty()
    return shared_outbox


def _open_outbox(url: str) -> Iterator[SqlOutbox]:
    outbox = SqlOutbox(url)
    yield outbox
    outbox.close()
