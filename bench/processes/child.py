"""Start child processes and exchange JSON lines with them.

A child's role is the name of a module in this package that has a ``main(config)`` function. The child reads its config
from the first line, writes a line when it is ready, and then replies to each request. When its standard input is
closed, it writes a final line and exits.
"""

from __future__ import annotations

import importlib
import json
import queue
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

CHECKOUT = Path(__file__).resolve().parents[2]
EXIT_TIMEOUT = 60.0

ChildConfig = dict[str, Any]


class Child:
    """The parent's handle to a running child process."""

    def __init__(self, role: str, config: ChildConfig, python: str = sys.executable) -> None:
        self._role = role
        command = [python, "-m", "bench.processes.child", role]
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=CHECKOUT
        )
        self._lines: queue.Queue[str] = queue.Queue()
        threading.Thread(target=self._read_lines, daemon=True).start()
        self._send(config)

    @property
    def pid(self) -> int:
        """The process ID."""
        return self._process.pid

    def check_running(self) -> None:
        """Raise RuntimeError if the child has exited."""
        if (status := self._process.poll()) is not None:
            raise RuntimeError(f"the {self._role} process exited with status {status}")

    def receive(self, seconds: float) -> Any:
        """Return the child's next line. Raise RuntimeError if it exits or does not reply in time."""
        try:
            line = self._lines.get(timeout=seconds)
        except queue.Empty:
            raise RuntimeError(f"the {self._role} process did not reply within {seconds:g} s") from None
        if not line:
            raise RuntimeError(f"the {self._role} process exited with status {self._process.wait(EXIT_TIMEOUT)}")
        return json.loads(line)

    def request(self, request: object, seconds: float = 30.0) -> Any:
        """Send a request and return the reply."""
        self._send(request)
        return self.receive(seconds)

    def end(self, seconds: float = EXIT_TIMEOUT) -> Any:
        """Close the child's input, wait for it to exit, and return its final line."""
        assert self._process.stdin
        self._process.stdin.close()
        last = self.receive(seconds)
        self._process.wait(EXIT_TIMEOUT)
        return last

    def terminate(self) -> None:
        """Ask the child to shut down, and wait for it to exit."""
        self._process.terminate()
        self._process.wait(EXIT_TIMEOUT)

    def kill(self) -> None:
        """Kill the child if it is still running."""
        self._process.kill()
        self._process.wait(EXIT_TIMEOUT)

    def _send(self, value: object) -> None:
        assert self._process.stdin
        self._process.stdin.write(json.dumps(value) + "\n")
        self._process.stdin.flush()

    def _read_lines(self) -> None:
        assert self._process.stdout
        for line in self._process.stdout:
            self._lines.put(line)
        self._lines.put("")


@contextmanager
def start_child(
    role: str, config: ChildConfig, *, ready: float = 60.0, python: str = sys.executable
) -> Iterator[Child]:
    """Start a child and wait until it is ready. Kill it on exit if it is still running."""
    child = Child(role, config, python)
    try:
        child.receive(ready)
        yield child
    finally:
        child.kill()


def reply(value: object) -> None:
    """Write one JSON line to the parent."""
    print(json.dumps(value), flush=True)


def parent_requests() -> Iterator[Any]:
    """Yield the parent's requests until it closes standard input."""
    for line in sys.stdin:
        yield json.loads(line)


if __name__ == "__main__":
    importlib.import_module(f"bench.processes.{sys.argv[1]}").main(json.loads(sys.stdin.readline()))
