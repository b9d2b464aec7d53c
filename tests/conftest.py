"""The plugins that all tests share, and a check that runs after every test."""

import gc
import logging
import os
import signal
from collections.abc import Iterator
from functools import cache

import hypothesis
import pymysql
import pytest

# A failed assertion in a helper then shows its values. This must precede the first import of a helper.
pytest.register_assert_rewrite("tests.support")

from tests.support.paths import python_path  # noqa: E402

pytest_plugins = [
    "tests.support.plugins.tiers",
    "tests.support.plugins.kafka_fixtures",
    "tests.long",
    "tests.support.plugins.matrix",
    "tests.support.plugins.server_versions",
    "tests.support.plugins.services_fixtures",
]

# By default, Hypothesis fails a test whose examples are slow. That depends on how busy the machine is.
hypothesis.settings.register_profile("untimed", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow])
hypothesis.settings.load_profile("untimed")


def pytest_configure() -> None:
    # A background job starts with SIGINT ignored, and the processes that a test interrupts would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    _reuse_pymysql_tls_context()
    gc.disable()  # until the tests are collected, which creates many objects and little garbage


def _reuse_pymysql_tls_context() -> None:
    """Without TLS options, PyMySQL loads all CA certificates for each connection, and then verifies nothing."""
    if create := getattr(pymysql.Connection, "_create_ssl_ctx", None):
        get_default = cache(lambda: create(None, {}))
        pymysql.Connection._create_ssl_ctx = lambda self, options: create(self, options) if options else get_default()  # noqa: SLF001 - PyMySQL has no setting for this


def pytest_collection_finish() -> None:
    """Exclude the collected tests and their imports from garbage collection, which would slow down every test."""
    gc.freeze()
    gc.enable()
    os.environ.setdefault("PYTHONPATH", python_path())
    # Some tests run pytest themselves. These plugins would take most of its start-up time.
    os.environ["PYTEST_ADDOPTS"] = "-p no:faker -p no:hypothesispytest -p no:xdist -p no:xdist.looponfail"


class _WatermarkErrors(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if "below the watermark" in record.getMessage():
            self.messages.append(record.getMessage())


@pytest.fixture(autouse=True)
def no_event_is_below_a_watermark(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail the test if a relay found an event below a low watermark, because it would be published out of order.

    A test that provokes this on purpose needs the marker ``expects_event_below_watermark``.
    """
    log, errors = logging.getLogger("pillarbox.relay"), _WatermarkErrors()
    log.addHandler(errors)
    yield
    log.removeHandler(errors)
    assert not errors.messages or request.node.get_closest_marker("expects_event_below_watermark"), errors.messages
