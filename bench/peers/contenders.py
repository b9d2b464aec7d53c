"""The libraries and settings that are compared, and the processes and servers that each of them needs."""

from __future__ import annotations

import re
import subprocess
import sys
import venv
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

from sqlalchemy import make_url

from bench.processes.child import CHECKOUT, Child, start_child
from bench.servers import fresh_database, log_progress
from services.access import unique

LOCK_FILE = CHECKOUT / "requirements" / "peers.txt"
ENVIRONMENT = CHECKOUT / ".bench" / "peers"
PEER_PYTHON = ENVIRONMENT / "bin" / "python"
INSTALL_TIMEOUT = 600.0

Settings = dict[str, Any]


class Contender(NamedTuple):
    """A library on one database server.

    Attributes:
        name: The name in the results.
        package: The name on PyPI.
        unsent_table: The table, and possibly a condition, that has a row for each event that is not recorded as sent.
        tunings: The relay settings to try on the backlog. Latency is always measured with the default settings.
    """

    name: str
    package: str
    unsent_table: str
    tunings: tuple[Settings, ...] = ({},)
    server: str = "postgres"

    @property
    def is_peer(self) -> bool:
        return self.package != "pillarbox"


def _tune_txoutbox(batch: int, *, ordered: bool, workers: int = 1) -> Settings:
    return {
        "relay": {"batch_size": batch, "concurrency": batch, "publish_timeout": None},
        "storage": {"delete_on_ack": True, "strict_ordering": ordered},
        "workers": workers,
    }


PILLARBOX = Contender("Pillarbox", "pillarbox", "pillarbox_ready")
PILLARBOX_ON_MYSQL = PILLARBOX._replace(name="Pillarbox on MySQL", server="mysql")
PEERS = (
    Contender(
        "txoutbox",
        "txoutbox",
        "outbox WHERE status = 'pending'",
        (_tune_txoutbox(2000, ordered=False), _tune_txoutbox(500, ordered=False, workers=2)),
    ),
    Contender(
        "faststream-outbox",
        "faststream-outbox",
        "outbox",
        ({"max_workers": 32, "fetch_batch_size": 500, "terminal_flush_batch_size": 100},),
    ),
    # Without `max_concurrent_tasks`, PgQueuer fetches jobs much faster than it publishes them, and is slower.
    Contender(
        "PgQueuer",
        "pgqueuer",
        "pgqueuer",
        ({"batch_size": 250, "max_concurrent_tasks": 1000}, {"batch_size": 1000, "max_concurrent_tasks": 4000}),
    ),
)


def install_peers() -> dict[str, str]:
    """Create the peers' virtual environment unless it matches the lock file. Return the versions by package."""
    locked = LOCK_FILE.read_text()
    installed = ENVIRONMENT / LOCK_FILE.name
    if not installed.exists() or installed.read_text() != locked:
        log_progress(f"installing the peers into {ENVIRONMENT}")
        venv.create(ENVIRONMENT, clear=True, symlinks=True)
        pip = [sys.executable, "-m", "pip", "--quiet", "--python", str(PEER_PYTHON), "install"]
        # The lock file lists every dependency. Without --no-deps, older versions of pip reject one that has an extra.
        options = ["--no-deps", "--require-hashes", "--only-binary", ":all:", "--requirement", str(LOCK_FILE)]
        # A test may have replaced sys.stderr with an object that has no file descriptor.
        subprocess.run([*pip, *options], stdout=sys.__stderr__, check=True, timeout=INSTALL_TIMEOUT)
        installed.write_text(locked)

    return dict(re.findall(r"^([\w-]+)==(\S+)", locked, re.MULTILINE))


@dataclass(frozen=True, slots=True)
class Installation:
    """A contender with its own database URL and the name of its own queue."""

    contender: Contender
    database: str
    queue: str

    def start_writer(self) -> AbstractContextManager[Child]:
        """Start the process that creates the tables and writes events."""
        return self._start({})

    def start_relay(self, broker: str, settings: Settings) -> AbstractContextManager[Child]:
        """Start the process that publishes the events."""
        return self._start({"broker": broker, "settings": settings})

    def _start(self, role_config: dict[str, Any]) -> AbstractContextManager[Child]:
        is_peer = self.contender.is_peer
        url = make_url(self.database)
        config = {
            "module": f"bench.peers.with_{self.contender.package.replace('-', '_')}",
            "is_peer": is_peer,
            "database": (url.set(drivername="postgresql") if is_peer else url).render_as_string(hide_password=False),
            "queue": self.queue,
        }
        return start_child("peer", config | role_config, python=str(PEER_PYTHON) if is_peer else sys.executable)


@contextmanager
def fresh_installation(contender: Contender) -> Iterator[Installation]:
    """Yield an installation with a new, empty database."""
    with fresh_database(contender.server) as database:
        yield Installation(contender, database, unique("peers"))
