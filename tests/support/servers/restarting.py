"""Expose a Python function as a shell command, so that ``lab soak --disturb`` can restart a test's own servers."""

from __future__ import annotations

import shlex
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_CLIENT_SCRIPT = (
    "import socket, sys; asked = socket.create_connection(('127.0.0.1', int(sys.argv[1]))); "
    "sys.exit(asked.recv(1) != b'1')"
)


class Commanded:
    """Running ``command`` calls the callback in this process, and exits with 1 if it raised. ``times`` counts calls."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self.times = 0
        self.errors: list[BaseException] = []
        self._callback = callback
        self._listening = socket.create_server(("127.0.0.1", 0))
        self.command = shlex.join([sys.executable, "-c", _CLIENT_SCRIPT, str(self._listening.getsockname()[1])])
        self._thread = threading.Thread(target=self._serve, name="commanded", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop listening, and wait for a call in progress."""
        self._listening.shutdown(socket.SHUT_RDWR)
        self._listening.close()
        self._thread.join(60)

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._listening.accept()
            except OSError:
                return
            with connection:
                connection.sendall(self._run_callback())

    def _run_callback(self) -> bytes:
        try:
            self._callback()
        except Exception as error:  # noqa: BLE001 - reported through the exit status and ``errors``
            self.errors.append(error)
            return b"0"
        self.times += 1
        return b"1"


@contextmanager
def commanded(callback: Callable[[], None]) -> Iterator[Commanded]:
    command = Commanded(callback)
    try:
        yield command
    finally:
        command.close()
