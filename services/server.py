"""The interface that every test server implements."""

from collections.abc import Mapping, Sequence
from typing import Protocol

from services.apt import Package
from services.process import Process


class Server(Protocol):
    """A server or cluster that belongs to this checkout and listens only on 127.0.0.1."""

    @property
    def name(self) -> str: ...

    @property
    def needs(self) -> Sequence[Package]:
        """The Debian packages that root must install."""

    def settings(self) -> Mapping[str, str]:
        """Return the variables for the env file. A user can set the first one to provide their own server."""

    def parts(self) -> Mapping[str, Process]:
        """Return the server's processes in start order. A service that only provides files has none."""

    def fetch(self) -> None:
        """Download and unpack whatever is missing from the cache."""

    def running(self) -> bool:
        """Return whether all processes are running, without contacting the server."""

    def start(self) -> None:
        """Start the processes that are not running, and wait until the server answers a request."""

    def start_part(self, part: str) -> None:
        """Restart one process after a fault, and wait until it is ready."""

    def end(self) -> None:
        """Shut the server down cleanly, and keep its data."""
