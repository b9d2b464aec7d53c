"""The versions of PostgreSQL, MySQL and MariaDB that the tests can use. `pytest --server postgres=18` selects one."""

import os

VARIABLE = "PILLARBOX_TEST_VERSIONS"
"""Passes the selection to pytest's workers and child processes, in the form `postgres=18 mysql=8.4`."""

VERSIONS = {"postgres": ("15", "18"), "mysql": ("9", "8.0", "8.4"), "mariadb": ("10.11", "11.8")}
"""The first version of each server is its default."""


def read_selection() -> dict[str, str]:
    """Return the version of each server for which one was selected."""
    return dict(choice.split("=") for choice in os.environ.get(VARIABLE, "").split())


def get_version(server: str) -> str:
    """Return the selected version of a server, or its default.

    Do not call this while a conftest.py is imported, because pytest may not have read its options yet.
    """
    return read_selection().get(server, VERSIONS[server][0])
