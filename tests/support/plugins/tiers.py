"""Splits the tests between ``make test``, ``make test-integration`` and ``make long``.

``make test`` must stay quick and must work without root and without servers. It runs the tests in ``QUICK_PATHS``,
except those that need a server. Every other test gets the marker ``integration``.

The tests in ``LONG_PATHS`` and the tests on MariaDB 10.2 get the marker ``long``, so CI does not run them.
"""

from collections.abc import Iterable
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[2]
QUICK_PATHS = [
    TESTS / path
    for path in (
        "unit",
        "conformance",
        "design",
        "docs/test_chinese_pages.py",
        "docs/test_docstrings.py",
        "integration/frameworks/test_django_tasks.py",  # Only a newer Python has the real django.tasks.
        "integration/frameworks/test_celery_versions.py",
        "integration/core/outbox",
        "integration/core/inbox",
        "integration/db/migrations",
        "integration/effects",
        "integration/core/retention/test_retention.py",
    )
]
LAB_INTERNALS = [
    "unit/lab/",
    "acceptance/test_lab.py",
    "acceptance/lab/",
    "conformance/test_lab_broker_sandboxes.py",
    "conformance/test_lab_database_sandboxes.py",
    "conformance/test_naive_publishers.py",
    "crash/test_lab_killed.py",
]
"""CI still runs the demo."""
MODEL_CHECKS = ["design/"]
"""These check the design, so no change to the code can fail them."""
TOOLS = [*LAB_INTERNALS, "integration/lab/", "test_bench.py", "test_services.py"]
GUIDES = [
    "docs/test_adapter_guide.py",
    "docs/test_celery_sqlalchemy_guide.py",
    "docs/test_consumer_guides.py",
    "docs/test_copy_rows_guide.py",
    "docs/test_payment_guide.py",
    "docs/test_payment_services.py",
    "docs/test_redis_guide.py",
    "docs/test_setup_guides.py",
    "docs/test_sqs_guide.py",
    "docs/test_two_services_guide.py",
    "docs/test_webhook_guide.py",
]
"""These follow a guide with real processes. CI still runs the quick starts and the examples on each page."""
MANY_PROCESSES = [
    "acceptance/test_dead_letter_hints.py",
    "acceptance/test_incidents.py",
    "acceptance/test_kafka_file_limit.py",
    "acceptance/test_kafka_oauth.py",
    "acceptance/test_process_state.py",
]
"""These need seconds for each test, mostly to start Python or a server."""
LONG_PATHS = [TESTS / path for path in (*TOOLS, *MODEL_CHECKS, *GUIDES, *MANY_PROCESSES)]
"""Never add a file that is the only test of a guarantee."""


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a file if the markers would deselect all of its tests. Each worker would need seconds for that."""
    markers = config.option.markexpr
    if markers == "not integration and not long":
        is_parent = any(collection_path in path.parents for path in QUICK_PATHS)
        return None if is_parent or is_within(collection_path, QUICK_PATHS) else True
    if markers.endswith("and not long") and is_within(collection_path, LONG_PATHS):
        return True
    if markers.startswith("fault and ") and collection_path.match("test_*.py"):
        return None if "mark.fault" in collection_path.read_text(encoding="utf-8") else True
    return None


@pytest.hookimpl(trylast=True)  # after tests.support.plugins.services_fixtures has added its markers
def pytest_itemcollected(item: pytest.Item) -> None:
    needs_server = item.get_closest_marker("services") or item.get_closest_marker("fault")
    if needs_server or not is_within(item.path, QUICK_PATHS):
        item.add_marker(pytest.mark.integration)
    uses_mariadb102 = "mariadb102" in item.name or "mariadb102_url" in getattr(item, "fixturenames", ())
    if uses_mariadb102 or is_within(item.path, LONG_PATHS):
        item.add_marker(pytest.mark.long)


def is_within(path: Path, places: Iterable[Path]) -> bool:
    """Return whether ``path`` is one of these files, or is in one of these folders.

    ``Path.is_relative_to`` would take seconds for all tests.
    """
    return any(path.parts[: len(place.parts)] == place.parts for place in places)
