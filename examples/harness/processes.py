"""The services' processes, which come back whenever they die, as systemd or Kubernetes would bring them back."""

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


def listens(port: int) -> bool:
    """Whether a server accepts connections there."""
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Service:
    """One service's process, and the thread that starts it again. ``starts`` counts."""

    def __init__(self, name: str, command: Sequence[str], log: Path, environment: Mapping[str, str]) -> None:
        self.name = name
        self.starts = 0
        self._command = list(command)
        self._log = log
        self._environment = {**os.environ, **environment}
        self._process: subprocess.Popen[bytes] | None = None
        self._ending = threading.Event()
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._keep, name=f"keep-{name}", daemon=True)

    @property
    def pid(self) -> int | None:
        """None while it is dead."""
        process = self._process
        return process.pid if process is not None and process.returncode is None else None

    def start(self) -> None:
        """Start it, and keep it running."""
        self._thread.start()

    def kill(self) -> bool:
        """SIGKILL: no farewell, no last write. False when it was not running just now."""
        with self._lock:
            if self._process is None or self._process.poll() is not None:
                return False
            self._process.kill()
            return True

    def end(self, seconds: float = 20) -> None:
        """SIGTERM, and after ``seconds`` SIGKILL; it does not come back."""
        self._ending.set()
        with self._lock:
            if self._process is not None and self._process.poll() is None:
                self._process.send_signal(signal.SIGTERM)
        self._thread.join(seconds)
        self.kill()
        self._thread.join(5)

    def _keep(self) -> None:
        while not self._ending.is_set():
            with self._lock, self._log.open("ab") as log:
                self._process = subprocess.Popen(self._command, stdout=log, stderr=log, env=self._environment)
                self.starts += 1
            self._process.wait()
            self._ending.wait(PAUSE_SECONDS)


class Processes:
    """All processes, from entering the block to leaving it; each logs to a file of its name in ``folder``."""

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
