"""``pytest --server postgres=18``: run the tests that use a database server on another version of that server.

The option starts a temporary server in place of the shared one. Tests that start their own server use that version too.
"""

import os
import re
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from pillarbox_lab.ports import free_port
from services import versions
from services.access import DATABASES, look_for
from services.layout import Layout
from services.mysql import mariadb, mysql
from services.postgres import PORT_OFFSET, Postgres

CHOICES = [f"{server}={version}" for server, known in versions.VERSIONS.items() for version in known]
SERVERS_BY_WORD = {name: name for name in ("sqlite", *DATABASES)} | {"galera": "mariadb", "group_replication": "mysql"}
SERVER_IN_SOURCE = re.compile(r'(?:own_|request, ")(postgres|mysql)\b')
"""Matches ``own_mysql()``, and calls such as ``require_server(request, "mysql")``."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--server",
        action="append",
        default=[],
        choices=CHOICES,
        help="run only the tests that use this server, on this version; can be repeated for other servers",
    )


def pytest_configure(config: pytest.Config) -> None:
    if (choices := config.getoption("--server")) and not hasattr(config, "workerinput"):
        os.environ[versions.VARIABLE] = " ".join(choices)
        selection = versions.read_selection()
        if len(selection) < len(choices):
            raise pytest.UsageError("--server accepts only one version of each server. Run pytest once for each.")
        for name, version in {} if config.option.collectonly else selection.items():
            _start_server(config, name, version)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--server"):
        selected = versions.read_selection().keys()
        # A test with the marker `fault` would break the shared server, and not the one that it uses.
        wanted = {item for item in items if selected & find_databases(item) and not item.get_closest_marker("fault")}
        config.hook.pytest_deselected(items=[item for item in items if item not in wanted])
        items[:] = [item for item in items if item in wanted]


def find_databases(item: pytest.Item) -> set[str]:
    """Return the databases that a test's parameters and fixtures name, or else those that its module asks for."""
    if not item.get_closest_marker("integration"):
        return set()
    parameters = re.findall(r"\w+", item.name.partition("[")[2])
    fixtures = [name.removesuffix("_url") for name in getattr(item, "fixturenames", ())]
    named = {SERVERS_BY_WORD[word] for word in (*parameters, *fixtures) if word in SERVERS_BY_WORD}
    return named or set(SERVER_IN_SOURCE.findall(item.path.read_text()))


def _start_server(config: pytest.Config, name: str, version: str) -> None:
    """Start a server with the settings of the shared one, and put its URL in the environment."""
    folder = Path(tempfile.mkdtemp(prefix=f"pillarbox-{name}-"))
    folder.chmod(0o755)
    config.add_cleanup(lambda: shutil.rmtree(folder))
    layout = replace(Layout.of_checkout(), folder=folder, first_port=free_port() - PORT_OFFSET)
    server = (
        Postgres(layout)
        if name == "postgres"
        else replace({"mysql": mysql, "mariadb": mariadb}[name](layout), port_offset=PORT_OFFSET)
    )
    config.add_cleanup(server.process.kill)
    server.start()
    os.environ.update(server.settings())
    probe = look_for(name, server.settings())
    if not probe.version.startswith(f"{version}."):
        raise pytest.UsageError(f"Selected {name} {version}, but the server reports: {probe.version or probe.problem}")
