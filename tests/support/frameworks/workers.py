"""Helpers for running real Celery, Dramatiq and FastStream workers, and a table in which they record their work."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from sqlalchemy import Column, Engine, Insert, MetaData, String, Table, create_engine

from pillarbox import install
from pillarbox.support import faultpoints
from tests.support.paths import ROOT

work_log = Table("work_log", MetaData(), Column("label", String(200)))


def log_work(label: object) -> Insert:
    return work_log.insert().values(label=str(label))


def logged_work(engine: Engine) -> list[str]:
    with engine.connect() as connection:
        return sorted(connection.scalars(work_log.select()))


@contextmanager
def installed_engine(url: str) -> Iterator[Engine]:
    engine = create_engine(url)
    install(engine)
    work_log.create(engine)
    try:
        yield engine
    finally:
        engine.dispose()


def first_time(marker: str) -> bool:
    """Return whether this is the first call with this marker. A file keeps the marker across worker restarts."""
    with suppress(FileExistsError):
        Path(marker).touch(exist_ok=False)
        return True
    return False


def die_once_at(point: str) -> None:
    """Kill this worker with SIGKILL the first time it reaches the fault point."""
    faultpoints.attach(lambda reached: reached == point and first_time(point) and os.kill(os.getpid(), signal.SIGKILL))


@contextmanager
def worker(folder: Path, *arguments: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run Python with these arguments in the folder, and kill it and its children when the block ends."""
    path = os.pathsep.join([str(ROOT), ".", os.environ.get("PYTHONPATH", ".")])
    environment = {**os.environ, "PYTHONPATH": path, "C_FORCE_ROOT": "1", **variables}
    with subprocess.Popen([sys.executable, *arguments], cwd=folder, env=environment, start_new_session=True) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
