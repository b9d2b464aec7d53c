"""``OutboxTask`` relies on the methods from which Celery makes its own calls.

``make test`` includes this file, so ``make test-matrix`` runs it with the oldest and the newest Celery.
"""

from pathlib import Path

from tests.support.frameworks.django_example import Project, database, run_script


def test_retries_and_replacements_are_recognized(tmp_path: Path) -> None:
    output = Project(tmp_path, "sqlite:///:memory:").manage("test", "cases.case_outbox_task.InWorker")
    assert "Ran 0 tests" not in output


def test_a_process_that_defines_no_task_watches_calls_by_name_and_mirrors(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    project = Project(tmp_path, url)
    project.settings["DATABASES"]["other"] = database(url, TEST={"MIRROR": "default"})
    project.migrate()

    script = """
        import pytest
        from celery import Celery
        from django.db import connections, transaction

        app = Celery("shop", broker="amqp://127.0.0.1:1", task_cls="pillarbox.frameworks.django.celery:OutboxTask")
        for name in ("committed", "rolled back"):
            with transaction.atomic():
                app.send_task(name, retry=False)
                transaction.set_rollback(name == "rolled back")

        with pytest.raises(Exception, match="PB-021"), transaction.atomic("other"):
            connections["other"].cursor().execute("DELETE FROM pillarbox_parked")
            app.send_task("on a mirror", retry=False)

        print(connections["default"].cursor().execute("SELECT event_type FROM pillarbox_event").fetchall())
    """
    assert run_script(project, script).strip() == "[('committed',)]"
