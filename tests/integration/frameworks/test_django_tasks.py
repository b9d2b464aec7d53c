"""The backend for ``django.tasks``. test_django.py also runs its cases on the database servers."""

from pathlib import Path

import django
import pytest

from tests.support.docs.guides import write_files
from tests.support.frameworks.django_example import Project, run_script
from tests.support.frameworks.serving import count


@pytest.mark.skipif(django.VERSION < (6, 0), reason="test_django.py runs the cases with the backport")
def test_the_cases_pass(sqlite_url: str, tmp_path: Path) -> None:
    assert "Ran 12 tests" in Project(tmp_path, sqlite_url).manage("test", "cases.case_task_backend")


@pytest.mark.parametrize("kill_at", [None, "consumer.after-handler", "consumer.after-commit"])
@pytest.mark.long
def test_the_tasks_in_the_guide_run_once(postgres_url: str, tmp_path: Path, kill_at: str | None) -> None:
    (app := tmp_path / "guide").mkdir()
    write_files("django", app)
    (app / "__init__.py").touch()
    if kill_at:  # Without a transaction, a task runs again after a crash.
        consumers = (app / "consumers.py").read_text()
        (app / "consumers.py").write_text(consumers.replace('"default"', '"default", atomic=True'))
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
    project.manage(*consume, "--until-empty")
    assert count(postgres_url, "pillarbox_inbox_event") == count(postgres_url, "shop_reservation") == 3


def test_another_backend_stops_only_the_task_consumer(sqlite_url: str, tmp_path: Path) -> None:
    (app := tmp_path / "guide").mkdir()
    write_files("django", app)
    (app / "__init__.py").touch()
    (app / "tasks.py").unlink()
    (app / "tests.py").write_text("import unittest\nclass Tests(unittest.TestCase):\n    def test(self): pass\n")
    with (app / "consumers.py").open("a") as consumers:
        consumers.write('reports = TaskConsumer(backend="reports")  # These settings have no such backend.\n')
    package = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
    project = Project(tmp_path, sqlite_url)
    project.settings["TASKS"] = {"default": {"BACKEND": f"{package}.backends.immediate.ImmediateBackend"}}
    project.settings |= {"INSTALLED_APPS": ["shop", "pillarbox.frameworks.django", "guide"], "MIDDLEWARE": []}
    assert "PB-041" not in project.manage("migrate", "--pythonpath=.")
    assert "Ran 1 test" in project.manage("test", "--pythonpath=.", "guide")
    assert "PB-041" in project.manage("pillarbox", "--pythonpath=.", "run", "tasks-default", "--until-empty", status=3)


POOLED_TASK = """
import threading
from django.db import connection
from cases.case_running_tasks import actions, call
from pillarbox.frameworks.django import TaskConsumer
from shop.models import Order

started, finish = threading.Semaphore(0), threading.Event()
actions["slow"] = lambda context: (Order.objects.count(), started.release(), finish.wait(60))
call_command("migrate")
for _ in range(3):
    call.enqueue("slow")
call_command("pillarbox", "relay", "--until-empty")
connection.close()
with TaskConsumer().start():
    assert all(started.acquire(timeout=30) for _ in range(3))
    with connection.cursor() as cursor:  # This takes the pool's only connection.
        cursor.execute("SET lock_timeout = '10s'; ALTER TABLE shop_order ADD COLUMN remark text")
    finish.set()
"""


@pytest.mark.long
def test_slow_tasks_hold_neither_locks_nor_connections_of_the_pool(postgres_url: str, tmp_path: Path) -> None:
    project = Project(tmp_path, postgres_url)
    project.settings |= {"INSTALLED_APPS": ["shop", "pillarbox.frameworks.django"], "MIDDLEWARE": []}
    project.settings["DATABASES"]["default"]["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 1, "timeout": 10}
    run_script(project, POOLED_TASK)
