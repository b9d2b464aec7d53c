"""The backend for ``django.tasks``. test_django.py also runs its cases on the database servers."""

from pathlib import Path

import django
import pytest

from tests.docs.guides import write_files
from tests.integration.frameworks.serving import count
from tests.integration.frameworks.test_django import MANAGE, Project
from tests.waiting import wait_until


@pytest.mark.skipif(django.VERSION < (6, 0), reason="test_django.py runs the cases with the backport")
def test_the_cases_pass(sqlite_url: str, tmp_path: Path) -> None:
    assert "Ran 11 tests" in Project(tmp_path, sqlite_url).manage("test", "cases.case_task_backend")


@pytest.mark.parametrize(
    "kill_at",
    [
        None,
        pytest.param("consumer.after-handler", marks=pytest.mark.long),
        pytest.param("consumer.after-commit", marks=pytest.mark.long),
    ],
)
def test_the_tasks_in_the_guide_run_once(postgres_url: str, tmp_path: Path, kill_at: str | None) -> None:
    (app := tmp_path / "guide").mkdir()
    write_files("django-tasks", app)
    (app / "__init__.py").touch()
    if django.VERSION < (6, 0):
        (app / "tasks.py").write_text((app / "tasks.py").read_text().replace("django.tasks", "django_tasks"))
    project = Project(tmp_path, postgres_url)
    project.migrate()
    exec((app / "settings.py").read_text(), {}, project.settings)
    project.settings["INSTALLED_APPS"].append("guide")
    project.manage("shell", "--pythonpath=.", "-c", "from guide.tasks import place_order as p; p(1); p(2); p(3)")
    consume = ("pillarbox", "--pythonpath=.", "consume", "tasks-default")
    project.manage("pillarbox", "--pythonpath=.", "relay", "--until-empty")
    if kill_at:
        project.killed_at(kill_at, *consume)
    with project.running(MANAGE, *consume):
        wait_until(lambda: count(postgres_url, "inbox_event") == 3, interval=0.1)
    assert count(postgres_url, "shop_reservation") == 3
