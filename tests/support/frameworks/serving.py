"""Helpers for tests that run real server processes."""

import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from sqlalchemy import NullPool, create_engine


@contextmanager
def process(command: list[str], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Start a process, and kill it and its children when the block ends."""
    with subprocess.Popen(command, start_new_session=True, **options) as started:
        try:
            yield started
        finally:
            with suppress(ProcessLookupError):
                os.killpg(started.pid, signal.SIGKILL)


@contextmanager
def listening() -> Iterator[tuple[int, str]]:
    """Yield the file descriptor and URL of a socket for a server to inherit. Requests queue until a worker starts."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.fileno(), f"http://127.0.0.1:{server.getsockname()[1]}"


def count(url: str, from_clause: str) -> int:
    with create_engine(url, poolclass=NullPool).connect() as connection:
        return connection.exec_driver_sql(f"SELECT COUNT(*) FROM {from_clause}").scalar_one()
