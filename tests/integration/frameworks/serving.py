"""Real processes for the length of a block, and waiting for what they do."""

import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from sqlalchemy import NullPool, create_engine


@contextmanager
def process(command: list[str], **how: Any) -> Iterator[subprocess.Popen[bytes]]:
    """It is killed at the end, with its children."""
    with subprocess.Popen(command, start_new_session=True, **how) as started:
        try:
            yield started
        finally:
            with suppress(ProcessLookupError):
                os.killpg(started.pid, signal.SIGKILL)


@contextmanager
def listening() -> Iterator[tuple[int, str]]:
    """A socket for a server to inherit, and its address: requests wait there until a worker is up."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.fileno(), f"http://127.0.0.1:{server.getsockname()[1]}"


def count(url: str, rows: str) -> int:
    with create_engine(url, poolclass=NullPool).connect() as connection:
        return connection.exec_driver_sql(f"SELECT COUNT(*) FROM {rows}").scalar_one()
