"""Run `pillarbox` commands as real processes, or in the test process where speed matters more."""

from __future__ import annotations

import io
import json
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import pytest

from pillarbox.cli import main
from services.waiting import wait_until

COMMAND = [sys.executable, "-m", "pillarbox"]


@dataclass(frozen=True)
class Finished:
    """The exit code and output of a finished command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        return json.loads(self.out)

    def assert_stderr(self, *parts: str) -> Finished:
        """Assert that stderr contains each of ``parts`` and no traceback."""
        for part in parts:
            assert part in self.err, f"{part!r} is not in: {self.err}"
        assert "Traceback" not in self.err, self.err
        return self


class Started:
    """A running process. Its output goes to files, so that it never blocks on a full pipe."""

    def __init__(self, process: subprocess.Popen[bytes], out: Path, err: Path) -> None:
        self.process, self._out, self._err = process, out, err

    @property
    def err(self) -> str:
        return self._err.read_text(encoding="utf-8")

    @property
    def out(self) -> str:
        return self._out.read_text(encoding="utf-8")

    def wait_for(self, text: str, timeout: float = 60.0) -> None:
        """Wait until ``text`` appears on stderr."""
        self.until(lambda: text in self.err, timeout)

    def until(self, condition: Callable[[], object], timeout: float = 60.0) -> None:
        """Wait until ``condition`` is true. Fail if the process exits or the timeout expires first."""

        def is_met() -> bool:
            has_exited = self.process.poll() is not None  # read first: the process may meet the condition and then exit
            if condition():
                return True
            assert not has_exited, f"exited with {self.process.returncode}: {self.err}"
            return False

        wait_until(is_met, timeout, lambda: f"the condition: {self.err}", interval=0.02)

    def interrupt(self) -> None:
        """Send SIGINT, as Ctrl-C does."""
        self.process.send_signal(signal.SIGINT)

    def ended(self, timeout: float = 60.0) -> Finished:
        """Wait for the process to exit and return its result."""
        code = self.process.wait(timeout)
        return Finished(code, self.out, self.err)


class Commands(Protocol):
    """The common interface of `Cli` and `Inline`."""

    folder: Path

    def run(self, *arguments: str, env: dict[str, str] | None = None) -> Finished: ...


@dataclass(frozen=True)
class Cli:
    """Runs commands as real processes in ``folder``, with no Pillarbox settings except the given ones."""

    folder: Path

    def run(self, *arguments: str, env: dict[str, str] | None = None, typed: str = "", timeout: float = 60) -> Finished:
        result = subprocess.run(
            [*COMMAND, *arguments],
            cwd=self.folder,
            env=environment(env),
            input=typed,
            capture_output=True,
            text=True,
            encoding="utf-8",
            timeout=timeout,
            check=False,
        )
        return Finished(result.returncode, result.stdout, result.stderr)

    @contextmanager
    def started(self, *arguments: str, env: dict[str, str] | None = None) -> Iterator[Started]:
        out, err = (self.folder / f"{arguments[0]}-{time.monotonic_ns()}.{suffix}" for suffix in ("out", "err"))
        with out.open("wb") as out_file, err.open("wb") as err_file:
            process = subprocess.Popen(
                [*COMMAND, *arguments], cwd=self.folder, env=environment(env), stdout=out_file, stderr=err_file
            )
            try:
                yield Started(process, out, err)
            finally:
                process.kill()
                process.wait(10)


@dataclass(frozen=True)
class Inline:
    """Runs commands in the test process, from argument parsing to the exit code."""

    folder: Path
    monkeypatch: pytest.MonkeyPatch
    capsys: pytest.CaptureFixture[str]

    def run(self, *arguments: str, env: dict[str, str] | None = None) -> Finished:
        with self.monkeypatch.context() as patch:
            patch.setattr(logging.root, "handlers", [])  # A real process does not have pytest's handlers.
            patch.chdir(self.folder)
            patch.setattr(sys, "argv", ["pillarbox", *arguments])
            patch.setattr(sys, "stdin", io.StringIO())
            patch.setattr(os, "environ", environment(env))
            self.capsys.readouterr()
            with pytest.raises(SystemExit) as exit_info:
                main()
            out, err = self.capsys.readouterr()
            return Finished(int(exit_info.value.code or 0), out, err)


def environment(overrides: dict[str, str] | None) -> dict[str, str]:
    """Return this process's environment with only the given Pillarbox settings and with normal output buffering."""
    clean = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("PILLARBOX_") and name != "PYTHONUNBUFFERED"
    }
    return clean | {"NO_COLOR": "1", "COLUMNS": "200"} | (overrides or {})
