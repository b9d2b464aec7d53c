"""Real workers of other frameworks, and the table in which they note what they did."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from sqlalchemy import Column, Engine, Insert, MetaData, String, Table, create_engine

from pillarbox import faultpoints, install
from tests.paths import ROOT

notes = Table("notes", MetaData(), Column("what", String(200)))


def note(what: object) -> Insert:
    return notes.insert().values(what=str(what))


def noted(engine: Engine) -> list[str]:
    with engine.connect() as connection:
        return sorted(connection.scalars(notes.select()))


@contextmanager
def prepared(url: str) -> Iterator[Engine]:
    engine = create_engine(url)
    install(engine)
    notes.create(engine)
    try:
        yield engine
    finally:
        engine.dispose()


def first_time(what: str) -> bool:
    """In a worker: true once, over all its lives."""
    with suppress(FileExistsError):
        Path(what).touch(exist_ok=False)
        return True
    return False


def die_once_at(point: str) -> None:
    """In a worker: kill -9 when the point is reached for the first time."""
    faultpoints.attach(lambda at: at == point and first_time(point) and os.kill(os.getpid(), signal.SIGKILL))


@contextmanager
def worker(folder: Path, *arguments: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    """``python arguments`` in the folder; it is killed with its children at the end."""
    path = os.pathsep.join([str(ROOT), ".", os.environ.get("PYTHONPATH", ".")])
    environment = {**os.environ, "PYTHONPATH": path, "C_FORCE_ROOT": "1", **variables}
    with subprocess.Popen([sys.executable, *arguments], cwd=folder, env=environment, start_new_session=True) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
