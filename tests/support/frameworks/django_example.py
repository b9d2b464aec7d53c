"""Run the example Django project in real processes, with overridden settings."""

import json
import os
import signal
import subprocess
import sys
import textwrap
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from sqlalchemy import make_url

from services.access import PREFIX, read_settings
from tests.support.frameworks.serving import process
from tests.support.paths import ROOT, python_path

EXAMPLE = ROOT / "examples" / "django"
MANAGE = str(EXAMPLE / "manage.py")
PLACE_THREE = ("shell", "-c", "from shop.orders import place_order as p; p(1); p(2); p(3)")


def database(url: str, **overrides: Any) -> dict[str, Any]:
    """Return an entry for ``DATABASES``. Django also uses the given database as its test database."""
    parts = make_url(url)
    engine = {"sqlite": "sqlite3", "mariadb": "mysql"}.get(parts.get_backend_name(), parts.get_backend_name())
    login = {"USER": parts.username, "PASSWORD": parts.password, "HOST": parts.host, "PORT": parts.port}
    entry = {"ENGINE": f"django.db.backends.{engine}", "NAME": parts.database, "TEST": {"NAME": parts.database}}
    options = {"charset": "utf8mb4"} if engine == "mysql" else {}
    return entry | {name: value for name, value in login.items() if value} | {"OPTIONS": options} | overrides


class Project:
    """Runs the example project with overridden settings."""

    def __init__(self, folder: Path, url: str, driver: str = "pymysql", **pillarbox: Any) -> None:
        self.folder, self.driver = folder, driver
        self.settings: dict[str, Any] = {
            "DATABASES": {"default": database(url), "other": database("sqlite:///:memory:")},
            "PILLARBOX": {"BROKER": "database", "ROUTES": {"order.placed": "orders"}, **pillarbox},
        }

    def run(self, *arguments: str, status: int = 0) -> str:
        result = subprocess.run(
            [sys.executable, *arguments], capture_output=True, text=True, timeout=200, **self._process_options()
        )
        assert result.returncode == status, (result.stdout + result.stderr)[-6_000:]
        return result.stdout + result.stderr

    def manage(self, *arguments: str, status: int = 0) -> str:
        return self.run(MANAGE, *arguments, status=status)

    def migrate(self, *arguments: str) -> None:
        self.settings |= {"INSTALLED_APPS": ["shop", "pillarbox.frameworks.django"], "MIDDLEWARE": []}
        self.manage("migrate", *arguments)

    def killed_at(self, point: str, *arguments: str) -> None:
        self.run("-m", "pillarbox.testing.faults", "--kill-at", point, MANAGE, *arguments, status=-signal.SIGKILL)

    def running(self, *arguments: str, **options: Any) -> AbstractContextManager[subprocess.Popen[bytes]]:
        return process([sys.executable, *arguments], **self._process_options(), **options)

    def _process_options(self) -> dict[str, Any]:
        path = [str(EXAMPLE), str(ROOT / "tests/integration/frameworks/django_project"), str(ROOT)]
        env = {
            "DJANGO_SETTINGS_MODULE": "case_settings",
            "CASE": json.dumps({"driver": self.driver, "settings": self.settings}),
        }
        if self.driver == "pymysql":
            # PyMySQL loads all CA certificates for each connection, which would take half of these tests' time.
            env["SSL_CERT_FILE"] = os.devnull
        if self.driver == "mysqldb":
            path.append(mysqldb_path := read_settings()[f"{PREFIX}MYSQLDB_PATH"])
            env |= {"LD_LIBRARY_PATH": mysqldb_path, "MARIADB_PLUGIN_DIR": f"{mysqldb_path}/plugin"}
        return {"cwd": self.folder, "env": os.environ | env | {"PYTHONPATH": python_path(*path)}}


def run_script(project: Project, source: str) -> str:
    """Run the code in one Django process, which can import the apps in the project's folder."""
    setup = "import django; django.setup(); from django.core.management import call_command\n"
    return project.run("-c", setup + textwrap.dedent(source))
