"""Follow a quick start as a reader would: save its files, run its commands and compare their output.

    python -m tests.support.docs.quickstart docs/getting-started/sqlalchemy.md --bin .venv/bin

``--bin`` is the folder that contains ``python`` and ``pillarbox``. The page's ``pip install`` commands are skipped, so
install those packages first. This module uses only the standard library.

A page is read from top to bottom:

- A Python block after ``<!-- file: NAME -->`` is saved. After ``<!-- append: NAME -->``, it is added to the file.
- Each ``$`` line of a ``console`` block is run in a shell. Every output line that the page shows must be printed, and
  exactly as often as it is shown. ``...`` matches any text.
- A relay, a consumer or a web server keeps running until ``<!-- stop -->`` or the end of the page.
- A ``console`` block without a ``$`` line shows more output of the command that was last left running.
- A block after ``<!-- no-run: reason -->`` is skipped.
"""

import argparse
import os
import re
import shlex
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from services.waiting import wait_until
from tests.support.paths import python_path

STEP = re.compile(
    r"^<!-- stop -->$|(?:^<!-- (?P<directive>[^\n]*) -->\n)?^```(?P<language>python|console)\n(?P<text>.*?)^```$",
    re.MULTILINE | re.DOTALL,
)
KEEPS_RUNNING = re.compile(r"^uvicorn |\bpillarbox (--app \S+ )?(consume|relay|run)\b(?!.*--until-empty)")
TIMEOUT = 120.0


@dataclass
class Command:
    """A command that was started, and the output lines that the page shows for it."""

    line: str
    shown: list[str]
    process: subprocess.Popen[bytes]
    log: Path

    @property
    def output(self) -> str:
        return self.log.read_text(encoding="utf-8")

    def count(self, shown: str) -> int:
        """Return how many printed lines match a line from the page."""
        pattern = ".*".join(re.escape(part) for part in shown.split("..."))
        return sum(bool(re.fullmatch(pattern, line.rstrip())) for line in self.output.splitlines())

    def wait_for_output(self) -> None:
        wait_until(lambda: self.process.poll() is not None or all(map(self.count, self.shown)), TIMEOUT, self.describe)
        assert self.process.poll() is None, f"Exited too early: {self.describe()}"

    def check_result(self) -> None:
        wait_until(lambda: self.process.poll() is not None, TIMEOUT, self.describe)
        assert self.process.returncode == 0, f"Exit code {self.process.returncode}: {self.describe()}"
        for line, times in Counter(self.shown).items():
            assert self.count(line) == times, f"Expected {line!r} {times} time(s): {self.describe()}"

    def describe(self) -> str:
        return f"`{self.line}`, which printed:\n{self.output}"


class Reader:
    """Carries out the steps of a page in one folder. Use it as a context manager, so that no process is left behind."""

    def __init__(self, folder: Path, bin_folder: Path) -> None:
        self.folder = folder
        self.commands: list[Command] = []
        self.running: list[Command] = []
        self.environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("PILLARBOX_", "PYTEST_", "DJANGO_"))
        }
        self.environment |= {
            "PATH": f"{bin_folder.absolute()}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": python_path(),
            "PYTHONUNBUFFERED": "1",
            "no_proxy": "127.0.0.1",
        }

    def __enter__(self) -> "Reader":
        return self

    def __exit__(self, *_: object) -> None:
        for command in self.commands:
            if command.process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(command.process.pid, signal.SIGKILL)
                command.process.wait()

    def follow(self, text: str) -> None:
        """Carry out the steps in a piece of Markdown. Long-running commands are left running."""
        for step in STEP.finditer(text):
            action, _, name = (step["directive"] or "").partition(": ")
            if step["language"] is None:
                self.stop()
            elif action in ("file", "append"):
                with (self.folder / name).open("w" if action == "file" else "a", encoding="utf-8") as file:
                    file.write(step["text"])
            elif action != "no-run":
                assert step["language"] == "console", f"A Python block needs a file name:\n{step['text']}"
                later_output, *entries = re.split(r"^\$ ", step["text"], flags=re.MULTILINE)
                if later_output:
                    self.running[-1].shown += later_output.splitlines()
                    self.running[-1].wait_for_output()
                for entry in entries:
                    line, *shown = entry.replace("\\\n", "").splitlines()
                    self.run(re.sub(r"\s+# .*", "", line), [line for line in shown if line.strip(". ")])

    def run(self, line: str, shown: list[str]) -> None:
        if line.startswith("pip install "):
            return
        if line.startswith("export "):
            self.environment.update(assignment.split("=", 1) for assignment in shlex.split(line)[1:])
            return
        log = self.folder / f".output-{len(self.commands)}"
        with log.open("wb") as output:
            process = subprocess.Popen(
                f"exec {line}",
                shell=True,
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                # A parent that runs in the background ignores SIGINT, and its children would inherit that.
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )
        self.commands.append(command := Command(line, shown, process, log))
        if KEEPS_RUNNING.search(line):
            self.running.append(command)
            command.wait_for_output()
        else:
            command.check_result()

    def stop(self) -> None:
        """Press Ctrl-C in every terminal."""
        for command in self.running:
            command.process.send_signal(signal.SIGINT)
        while self.running:
            self.running.pop().check_result()


def follow_page(page: Path, folder: Path, bin_folder: Path) -> int:
    """Follow a page that uses SQLite, check that each event was handled exactly once, and return their number."""
    text = page.read_text(encoding="utf-8")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = str(listener.getsockname()[1])
    with Reader(folder, bin_folder) as reader:
        reader.environment["UVICORN_PORT"] = port
        reader.follow(text.replace("127.0.0.1:8000", f"127.0.0.1:{port}"))
        reader.stop()

    (database,) = [path for name in ("shop.db", "db.sqlite3") if (path := folder / name).exists()]
    with closing(sqlite3.connect(database)) as connection:
        (added,) = connection.execute("SELECT count(*) FROM pillarbox_event").fetchone()
        (recorded,) = connection.execute("SELECT count(*) FROM pillarbox_inbox_event").fetchone()
    handler_calls = sum(command.count("Reserved ...") for command in reader.commands)
    assert added == recorded == handler_calls > 0, f"{added=}, {recorded=}, {handler_calls=}"
    return int(added)


def main() -> None:
    parser = argparse.ArgumentParser(description="Follow a quick start in an empty folder.")
    parser.add_argument("page", type=Path, help="a Markdown file")
    parser.add_argument(
        "--bin", type=Path, default=Path(sys.executable).parent, help="the folder with python and pillarbox"
    )
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        events = follow_page(arguments.page, Path(folder), arguments.bin)
    print(f"{arguments.page}: {events} event(s), each handled once")


if __name__ == "__main__":
    main()
