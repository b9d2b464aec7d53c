"""Kill, freeze and restart individual server processes."""

import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from services.layout import Layout
from services.process import Process, ServiceError
from services.registry import servers
from services.server import Server


def kill(part: str) -> None:
    """Send SIGKILL to a process and its children, and wait until they have exited."""
    process = _find(part)[1]
    if process.pid() is None:
        raise ServiceError(f"{part} is not running")
    process.kill()


def end(part: str) -> None:
    """Shut a process down with SIGTERM and wait for it. A Kafka broker first hands over its partitions."""
    process = _find(part)[1]
    if process.pid() is None:
        raise ServiceError(f"{part} is not running")
    process.end(seconds=40)


def start(*parts: str) -> None:
    """Restart processes in parallel, and wait until each is ready.

    A killed Kafka broker can register again only after its old session has expired, 6 s after the kill. Its replicas
    may still be catching up when this function returns.
    """
    owners = [(_find(part)[0], part) for part in parts]
    with Layout.of_checkout().locked(), ThreadPoolExecutor(max_workers=len(parts)) as pool:
        list(pool.map(lambda owner: owner[0].start_part(owner[1]), owners))


def stop(part: str) -> None:
    """Freeze a process and its children with SIGSTOP. Their connections stay open."""
    _find(part)[1].send(signal.SIGSTOP)


def cont(part: str) -> None:
    """Resume a frozen process with SIGCONT."""
    _find(part)[1].send(signal.SIGCONT)


@contextmanager
def killed(*parts: str) -> Iterator[None]:
    """Kill these processes, and restart them after the block."""
    try:
        for part in parts:
            kill(part)
        yield
    finally:
        start(*parts)


@contextmanager
def ended(*parts: str) -> Iterator[None]:
    """Shut these processes down cleanly, and restart them after the block."""
    try:
        for part in parts:
            end(part)
        yield
    finally:
        start(*parts)


@contextmanager
def stopped(*parts: str) -> Iterator[None]:
    """Freeze these processes, and resume them after the block."""
    try:
        for part in parts:
            stop(part)
        yield
    finally:
        for part in parts:
            cont(part)


def _find(part: str) -> tuple[Server, Process]:
    known = servers(Layout.of_checkout())
    for server in known:
        if part in server.parts():
            return server, server.parts()[part]
    valid_names = ", ".join(name for server in known for name in server.parts())
    raise ServiceError(f"no such part: {part}; there are {valid_names}")
