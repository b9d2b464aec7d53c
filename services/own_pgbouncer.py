"""A temporary PgBouncer in transaction pooling mode, in front of the shared PostgreSQL server."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from sqlalchemy import make_url

from pillarbox_lab.ports import free_port
from services.access import PREFIX, read_settings
from services.layout import user_for
from services.process import ServiceError

CONFIGURATION = """\
[databases]
* = host={host} port={server_port} user={user}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = 3
server_round_robin = 1
{more}
"""
"""With round robin, a client's consecutive transactions rarely use the same server connection. With
``auth_type = any``, every client is logged in as ``user``."""


@contextmanager
def run_pgbouncer(server_url: str, more: str = "") -> Iterator[str]:
    """Yield the URL of the same database through the pooler. ``more`` is appended to its configuration."""
    root = read_settings().get(f"{PREFIX}PGBOUNCER")
    if root is None:
        raise ServiceError(f"{PREFIX}PGBOUNCER is not set; python -m services up pgbouncer")

    url = make_url(server_url)
    port = free_port()
    folder = Path(tempfile.mkdtemp(prefix="pillarbox-pgbouncer-"))
    text = CONFIGURATION.format(host=url.host, server_port=url.port, port=port, user=url.username, more=more)
    (folder / "pgbouncer.ini").write_text(text)
    folder.chmod(0o755)
    libraries = next(Path(root).glob("usr/lib/*-linux-gnu"))
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(
            [f"{root}/usr/sbin/pgbouncer", folder / "pgbouncer.ini"],
            user=user_for("postgres"),  # it refuses to be root
            env=os.environ | {"LD_LIBRARY_PATH": str(libraries)},
            stdout=log,
            stderr=log,
        )

    try:
        deadline = time.monotonic() + 20
        while not _listens(port):
            assert process.poll() is None, (folder / "log").read_text()[-2_000:]
            assert time.monotonic() < deadline
            time.sleep(0.02)

        yield url.set(host="127.0.0.1", port=port).render_as_string(hide_password=False)
    finally:
        process.kill()
        process.wait(20)
        shutil.rmtree(folder, ignore_errors=True)


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
