"""``OutboxTask`` relies on the options that Celery gives to its own calls.

``make test`` includes this file, so ``make test-matrix`` runs it with the oldest and the newest Celery.
"""

from pathlib import Path

from tests.support.frameworks.django_example import Project


def test_retries_and_replacements_are_recognized(tmp_path: Path) -> None:
    output = Project(tmp_path, "sqlite:///:memory:").manage("test", "cases.case_outbox_task.InWorker")
    assert "Ran 0 tests" not in output
