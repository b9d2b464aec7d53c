"""Reads a runbook or a guide from top to bottom, so that a test fails if the page's steps or their order change."""

import re
import shlex
import subprocess

from pillarbox.ops.status.diagnose import runbook
from tests.support.cli.processes import Finished
from tests.support.docs.workload import Workload, postgres_environment
from tests.support.paths import ROOT


class Page:
    """A runbook's name or a path below ``docs``, and the values of its placeholders, such as ``NAME="stock"``."""

    def __init__(self, name: str, workload: Workload, **placeholders: str) -> None:
        text = (ROOT / "docs" / name).read_text(encoding="utf-8") if name.endswith(".md") else runbook(name)
        with_inline_commands = re.sub(r"(?m)^ *\$ (.*)$", r"`\1`", text)
        self._unread = " ".join(with_inline_commands.split())
        self._workload = workload
        self._placeholders = {"DESTINATION": workload.topic, **placeholders}

    def says(self, instruction: str) -> None:
        """Read on to an instruction that has no command. The test then carries it out."""
        assert instruction in self._unread, f"{instruction!r} is not in the rest of the page: {self._unread}"
        self._unread = self._unread.partition(instruction)[2]

    def read_command(self, start: str) -> str:
        """Read on to the next command with this beginning, and fill in its placeholders."""
        self.says(f"`{start}")
        rest, _, self._unread = self._unread.partition("`")
        names = "|".join(map(re.escape, self._placeholders))
        return re.sub(rf"\b({names})\b", lambda name: self._placeholders[name[0]], start + rest)

    def read_names(self, introduction: str) -> list[str]:
        """Read on to an introduction, and return the names in backticks in the rest of its sentence."""
        self.says(introduction)
        return re.findall(r"`(\w+)`", self._unread.partition(". ")[0])

    def run(self, start: str, *options: str, code: int = 0) -> Finished:
        """Run the next `pillarbox` command with this beginning, and check its exit code. `requeue` is confirmed."""
        _, *arguments = shlex.split(self.read_command(f"pillarbox {start}"))
        if "--include-unapplied" in arguments:
            options += ("--yes", *self._workload.inbox_option)
        result = self._workload.run(*arguments, *options)
        assert result.code == code, result.out + result.err
        return result

    def run_in_shell(self, start: str) -> None:
        command = ["bash", "-o", "pipefail", "-c", self.read_command(start)]
        subprocess.run(command, env=postgres_environment(), stdout=subprocess.DEVNULL, check=True, timeout=60)

    def execute_all(self, start: str) -> None:
        """Execute the remaining SQL statements with this beginning in the consumers' database, in one transaction."""
        statements = [self.read_command(start)]
        while f"`{start}" in self._unread:
            statements.append(self.read_command(start))
        self._workload.inbox.execute(*statements)

    def reconcile_and_requeue(self) -> None:
        """Run the next two such commands. `reconcile` must find something."""
        self.run("reconcile", *self._workload.inbox_option, code=1)
        self.run("requeue")
