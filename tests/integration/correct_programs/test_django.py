"""Correct handlers and views with Django. They are in `tests/support/programs/correct_django.py`."""

import json
import re
from pathlib import Path

from tests.support.correct_programs import assert_only_intended_refusals
from tests.support.frameworks.django_example import Project, database

ROUTER = """
class Router:
    def db_for_read(self, model, **hints):
        return self.db_for_write(model) if model._meta.app_label == "django_cache" else "replica"

    def db_for_write(self, model, **hints):
        return "side" if model._meta.db_table == "side_cache" else "default"
"""

RUN = """
import django
from django.core.management import call_command

django.setup()
call_command("migrate", "--run-syncdb")
call_command("createcachetable")
call_command("createcachetable", "--database", "side")

from tests.support.programs.correct_django import main
main()
"""


def test_handlers_and_views(postgres_url: str, tmp_path: Path) -> None:
    (tmp_path / "routers.py").write_text(ROUTER)
    project = Project(tmp_path, postgres_url)
    backend = "django.core.cache.backends.db.DatabaseCache"
    project.settings |= {
        "DATABASES": {alias: database(postgres_url) for alias in ("default", "side", "replica")},
        "DATABASE_ROUTERS": ["routers.Router"],
        "CACHES": {name: {"BACKEND": backend, "LOCATION": f"{name}_cache"} for name in ("default", "side")},
    }

    (errors,) = re.findall(r"^errors: (.*)", project.run("-c", RUN, postgres_url), re.MULTILINE)

    assert_only_intended_refusals(json.loads(errors))
