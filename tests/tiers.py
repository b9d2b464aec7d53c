"""Splits the tests between ``make test`` and ``make test-integration``.

``make test`` must stay quick and must work without root and without servers. It runs the tests in ``QUICK_PATHS``,
except those that need a server. Every other test gets the marker ``integration``.
"""

from pathlib import Path

import pytest

TESTS = Path(__file__).parent
QUICK_PATHS = [
    TESTS / path
    for path in (
        "unit",
        "conformance",
        "docs/test_chinese_pages.py",
        "docs/test_docstrings.py",
        "integration/frameworks/test_django_tasks.py",  # Only a newer Python has the real django.tasks.
        "integration/core/outbox",
        "integration/core/inbox",
        "integration/db/migrations",
        "integration/effects",
        "integration/core/retention/test_retention.py",
    )
]


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import the other test files for ``make test``. Each worker would need seconds for that."""
    if config.option.markexpr != "not integration and not long":
        return None
    is_needed = any(collection_path.is_relative_to(path) or collection_path in path.parents for path in QUICK_PATHS)
    return None if is_needed else True


@pytest.hookimpl(trylast=True)  # after tests.services_fixtures has added its markers
def pytest_itemcollected(item: pytest.Item) -> None:
    needs_server = item.get_closest_marker("services") or item.get_closest_marker("fault")
    if needs_server or not any(item.path.is_relative_to(path) for path in QUICK_PATHS):
        item.add_marker(pytest.mark.integration)
