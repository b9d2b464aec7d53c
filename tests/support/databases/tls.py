"""Fixtures for certificates, and for a MySQL server that uses them."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from pillarbox import install
from pillarbox.db.connections.engines import create_own_engine
from services.layout import user_for
from services.own_mysql import own_mysql
from tests.support.servers.certificates import Authority


@pytest.fixture(scope="module")
def certificates() -> Iterator[Path]:
    """The server's certificate is for ``localhost``. ``other/ca.pem`` has not signed it."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        folder = Path(name) / "tls"
        authority = Authority(folder)
        Authority(folder / "other")
        for server, user in (("mysql", "nobody"), ("postgres", "postgres")):
            authority.issue(server, "localhost")
            (folder / f"{server}.key").chmod(0o600)
            if (owner := user_for(user)) is not None:
                shutil.chown(folder / f"{server}.key", owner)
        yield folder


@pytest.fixture(scope="module")
def mysql_with_tls(certificates: Path) -> Iterator[str]:
    with own_mysql(f"--ssl-cert={certificates}/mysql.pem", f"--ssl-key={certificates}/mysql.key") as server:
        install(create_own_engine(server.url))
        yield server.url
