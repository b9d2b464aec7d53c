"""Run the services and restart them when they exit, as systemd or Kubernetes would."""

import os
import signal
import socket
import subprocess
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Self

PAUSE_SECONDS = 0.5


def is_listening(port: int) -> bool:
    """Return whether a local server accepts connections on the port."""
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Service:
    """A service's process and the thread that restarts it. ``starts`` is the number of times it was started."""

    def __init__(self, name: str, command: Sequence[str], log: Path, environment: Mapping[str, str]) -> None:
        self.name = name
        self.starts = 0
        self._command = list(command)
        self._log = log
        self._environment = {**os.environ, **environment}
        self._process: subprocess.Popen[bytes] | None = None
        self._ending = threading.Event()
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._supervise, name=f"supervise-{name}", daemon=True)

    @property
    def pid(self) -> int | None:
        """The process ID, or None while the service is not running."""
        process = self._process
        if process is None or process.returncode is not None:
            return None
        return process.pid

    def start(self) -> None:
        """Start the service and keep it running."""
        self._thread.start()

    def kill(self) -> bool:
        """Send SIGKILL, which allows no cleanup. Return False if the service is not running."""
        with self._lock:
            if self._process is None or self._process.poll() is not None:
                return False
            self._process.kill()
            return True

    def end(self, seconds: float = 20) -> None:
        """Stop the service permanently: send SIGTERM, and SIGKILL after ``seconds``."""
        self._ending.set()
        with self._lock:
            if self._process is not None and self._process.poll() is None:
                self._process.send_signal(signal.SIGTERM)

        self._thread.join(seconds)
        self.kill()
        self._thread.join(5)

    def _supervise(self) -> None:
        while not self._ending.is_set():
            with self._lock, self._log.open("ab") as log:
                self._process = subprocess.Popen(self._command, stdout=log, stderr=log, env=self._environment)
                self.starts += 1
            self._process.wait()
            self._ending.wait(PAUSE_SECONDS)


class Processes:
    """A context manager that runs all services. Each one logs to ``<name>.log`` in ``folder``."""

    def __init__(
        self, commands: Mapping[str, Sequence[str]], folder: Path, environment: Mapping[str, str] | None = None
    ) -> None:
        self.services: Mapping[str, Service] = {
            name: Service(name, line, folder / f"{name}.log", environment or {}) for name, line in commands.items()
        }

    def __enter__(self) -> Self:
        for service in self.services.values():
            service.start()
        return self

    def __exit__(self, *_: object) -> None:
        with ThreadPoolExecutor(len(self.services)) as pool:
            list(pool.map(Service.end, self.services.values()))
