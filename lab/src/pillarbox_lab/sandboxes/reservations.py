"""Unique names for the resources that the lab creates, and the records that show that the lab owns them.

Before the lab puts data into a resource, it records its ownership in two places:

* A marker on the server: a comment (PostgreSQL), a marker table (MySQL, MariaDB), a topic setting (Kafka) or an
  exchange or queue argument (RabbitMQ). Markers let labs on different machines recognize each other's resources.
* A journal on this machine: one small file per name. It is written before the resource is created, and is deleted with
  the resource. The process holds a lock file next to it, so an unlocked journal belongs to a killed run.

A name that has the lab's prefix but neither a marker nor a journal belongs to another application.

A *reservation* is one such name together with its journal. A *base name* is a reserved name from which further names
derive, such as `<base>_shop` or `<base>.audit`. A *leftover* is a resource that a killed run did not delete.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import tempfile
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from filelock import FileLock, Timeout

from pillarbox.errors import PillarboxError
from pillarbox.support.text.logs import get_logger
from pillarbox_lab.errors import LabError

log = get_logger("pillarbox_lab")

PREFIX: Final = "pillarbox_lab_"
"""The prefix of every name that the lab creates on a server."""

OWNERSHIP_MARKER: Final = "Made by Pillarbox's fault lab, which removes it"
"""The text that marks a resource on a server as the lab's."""

_JOURNAL_RETENTION_SECONDS: Final = 30 * 86_400.0
_RANDOM_SUFFIX: Final = "[0-9a-f]{12}"
_NAME_PATTERN: Final = re.compile(f"{PREFIX}{_RANDOM_SUFFIX}")


@dataclass(slots=True, eq=False)
class Reservation:
    """A name that the lab has reserved for a resource.

    Attributes:
        kind: The kind of resource: ``database``, ``folder``, or the name of a broker.
        name: The reserved name.
        cell: The name of the lab test that uses the resource.
        folder: The path of a temporary folder with this name. It is not created automatically.
        cleanup_failed: Whether the resource could not be deleted and is still on the server.
    """

    kind: str
    name: str
    cell: str
    folder: Path
    cleanup_failed: bool = False

    @contextmanager
    def cleanup(self) -> Iterator[None]:
        """Wrap the code that deletes the resource.

        A failure is only logged, so that the results of the run are not lost. The next run on this machine tries again.
        """
        try:
            yield
        except PillarboxError as error:
            self.cleanup_failed = True
            log.warning("Could not delete %s from the server; the next lab run will try again: %s", self.name, error)
        else:
            delete_journal(self.name)


def journal_folder() -> Path:
    """Return ``$XDG_STATE_HOME/pillarbox/lab``, by default ``~/.local/state/pillarbox/lab``."""
    state_home = os.environ.get("XDG_STATE_HOME", "")
    base = Path(state_home) if Path(state_home).is_absolute() else Path("~/.local/state").expanduser()
    return base / "pillarbox" / "lab"


@contextmanager
def reserve_name(kind: str, cell: str) -> Iterator[Reservation]:
    """Reserve a new name and write its journal.

    If the block raises an exception or the cleanup fails, this function leaves the journal in place, so that the next
    run removes the resource. Otherwise it deletes the journal when the block ends. If the journal cannot be written,
    the lab logs a warning and continues.
    """
    name = PREFIX + secrets.token_hex(6)
    reservation = Reservation(kind, name, cell, Path(tempfile.gettempdir()) / name)
    with ExitStack() as stack:
        try:
            journal_folder().mkdir(parents=True, exist_ok=True, mode=0o700)
            stack.enter_context(_lock_journal(_journal_path(name)))
            _write_journal(reservation)
        except OSError as error:
            log.warning(
                "Cannot write a journal in %s (%s). If this run is killed, you will have to delete its leftovers"
                " from the servers manually",
                journal_folder(),
                error.strerror,
            )

        yield reservation
        if not reservation.cleanup_failed:
            delete_journal(name)


@contextmanager
def abandoned_reservations(kind: str) -> Iterator[tuple[Reservation, ...]]:
    """Lock and yield the reservations of this kind that killed runs on this machine left behind.

    Active runs keep their journals locked, so their reservations are skipped. Journals older than 30 days are deleted.
    """
    reservations: list[Reservation] = []
    with ExitStack() as locks:
        for path in sorted(journal_folder().glob(f"{PREFIX}*.json")):
            with suppress(Timeout, FileNotFoundError), ExitStack() as lock:  # The run is active, or has just finished.
                lock.enter_context(_lock_journal(path))
                if time.time() - path.stat().st_mtime > _JOURNAL_RETENTION_SECONDS:
                    # After this long, assume that the server is gone or that someone deleted the resource manually.
                    path.unlink()
                elif (reservation := _read_journal(path)) and reservation.kind == kind:
                    reservations.append(reservation)
                    locks.enter_context(lock.pop_all())

        yield tuple(reservations)


def locally_reserved_names() -> frozenset[str]:
    """Return the names reserved by active and killed runs on this machine."""
    return frozenset(path.stem for path in journal_folder().glob(f"{PREFIX}*.json"))


def delete_journal(name: str) -> None:
    """Delete the journal of a name whose resources no longer exist."""
    if _journal_path(name).exists():  # on a read-only file system, unlink() fails even for a missing file
        _journal_path(name).unlink(missing_ok=True)


def reserved_base_name(name: str) -> str | None:
    """Return the base of a name such as ``<base>_shop`` or ``<base>.audit``, or None for any other name."""
    match = _NAME_PATTERN.match(name)
    if match is None:
        return None
    suffix = name[match.end() :]
    if not suffix or suffix.startswith(("_", ".")):
        return match.group()
    return None


def belongs_to(name: str, bases: Collection[str]) -> bool:
    """Return whether a name is one of ``bases`` or starts with one and a dot, as ``<base>.audit`` does."""
    return any(name == base or name.startswith(f"{base}.") for base in bases)


@contextmanager
def temporary_folder(cell: str) -> Iterator[Path]:
    """Create a temporary folder that only this user can access, and delete it on exit."""
    with reserve_name("folder", cell) as reservation:
        try:
            reservation.folder.mkdir(mode=0o700)
        except OSError as error:
            raise LabError(
                f"Cannot create the temporary folder {reservation.folder}: {error.strerror}.",
                fix="Set TMPDIR to a writable folder.",
            ) from error

        try:
            yield reservation.folder
        finally:
            shutil.rmtree(reservation.folder, ignore_errors=True)
            delete_journal(reservation.name)


def remove_leftover_folders() -> list[str]:
    """Delete the folders that killed runs on this machine left behind, and return their paths."""
    removed: list[str] = []
    with abandoned_reservations("folder") as reservations:
        for reservation in reservations:
            if reservation.folder.name == reservation.name and reservation.folder.is_dir():
                shutil.rmtree(reservation.folder, ignore_errors=True)
                removed.append(str(reservation.folder))
            delete_journal(reservation.name)
    return removed


def _write_journal(reservation: Reservation) -> None:
    entry = {
        "kind": reservation.kind,
        "name": reservation.name,
        "cell": reservation.cell,
        "folder": str(reservation.folder),
        "pid": os.getpid(),
    }
    with _journal_path(reservation.name).open("xb", buffering=0) as journal:
        journal.write(json.dumps(entry).encode())
        os.fsync(journal)


def _journal_path(name: str) -> Path:
    return journal_folder() / f"{name}.json"


@contextmanager
def _lock_journal(path: Path) -> Iterator[None]:
    """Lock a journal, or raise `Timeout` if it is already locked."""
    lock_path = path.with_suffix(".lock")
    try:
        with FileLock(lock_path, timeout=0, thread_local=False):
            yield
    finally:
        if not path.exists():  # A name is never used again, so its lock no longer protects anything.
            with suppress(OSError):  # Another process has deleted the file, or has it open and will delete it.
                lock_path.unlink()


def _read_journal(path: Path) -> Reservation | None:
    try:
        entry = json.loads(path.read_bytes())
        reservation = Reservation(entry["kind"], entry["name"], entry["cell"], Path(entry["folder"]))
    except (OSError, ValueError, KeyError, TypeError):  # killed while writing, so no resource was created yet
        return None

    if reservation.name == path.stem and reserved_base_name(reservation.name) == reservation.name:
        return reservation
    return None
