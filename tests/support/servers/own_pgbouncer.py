"""PgBouncer for the tests that need it."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from services.own_pgbouncer import run_pgbouncer
from services.process import ServiceError
from tests.support.plugins.services_fixtures import skip_or_fail


@contextmanager
def own_pgbouncer(server_url: str, more: str = "") -> Iterator[str]:
    """Like `run_pgbouncer`, but skip the test if PgBouncer is not installed."""
    with ExitStack() as stack:
        try:
            url = stack.enter_context(run_pgbouncer(server_url, more))
        except ServiceError as error:
            skip_or_fail(str(error))
        yield url


REFUSES_OPTIONS, IGNORES_OPTIONS = "", "ignore_startup_parameters = options"


@pytest.fixture(params=[REFUSES_OPTIONS, IGNORES_OPTIONS], ids=["refuses-options", "ignores-options"])
def pooled_url(request: pytest.FixtureRequest, postgres_url: str) -> Iterator[str]:
    """The database of ``postgres_url``, through PgBouncer."""
    with own_pgbouncer(postgres_url, request.param) as url:
        yield url
