"""Django's own test runner runs the tests of ``django_project/catalog``, whose models publish their changes."""

from pathlib import Path

import pytest

from tests.support.frameworks.django_example import Project


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql", "mariadb"], indirect=True)
def test_the_events_of_a_model_give_an_exact_copy_of_its_rows(database_url: str, tmp_path: Path) -> None:
    project = Project(tmp_path, database_url, ROUTES={"changed": "rows", "deleted": "rows"})
    apps = ["catalog", "pillarbox.frameworks.django", "django.contrib.auth", "django.contrib.contenttypes"]
    project.settings |= {"INSTALLED_APPS": apps, "MIDDLEWARE": []}
    project.settings["ROOT_URLCONF"] = None
    assert "Ran 0 tests" not in project.manage("test", "catalog", "--keepdb")
