"""Run an application in real processes, with this release of Pillarbox or with a made-up next release."""

from __future__ import annotations

import ast
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pillarbox
from tests.support.cli.processes import Started, environment
from tests.support.databases.revisions import CURRENT, NEXT, read_index_example, run_script, write_next_revision
from tests.support.paths import ROOT, python_path

PACKAGE = Path(pillarbox.__file__).parent
APPLICATION = ROOT / "tests/support/programs/upgrade"
MIGRATION_TOOLS = ("init", "alembic", "django", "printed-sql")


class CommandFailedError(Exception):
    """A process exited with an error. The message is its stderr."""


@dataclass(frozen=True)
class Release:
    """Runs Python modules in the folder ``application``, with the package in the folder ``source``."""

    source: Path
    application: Path
    database_url: str

    @contextmanager
    def started(self, module: str, *arguments: str) -> Iterator[Started]:
        out, err = (self.application / f"{module}-{time.monotonic_ns()}.{suffix}" for suffix in ("out", "err"))
        env = environment({"PYTHONPATH": python_path(self.source), "DATABASE_URL": self.database_url})
        command = [sys.executable, "-m", module, *arguments]
        with out.open("wb") as out_file, err.open("wb") as err_file:
            process = subprocess.Popen(command, cwd=self.application, env=env, stdout=out_file, stderr=err_file)
            try:
                yield Started(process, out, err)
            finally:
                process.kill()
                process.wait(10)

    def run(self, module: str, *arguments: str) -> str:
        """Run a module to its end, and return its stdout."""
        with self.started(module, *arguments) as process:
            finished = process.ended()
        if finished.code != 0:
            raise CommandFailedError(finished.err)
        return finished.out

    def migrate(self, tool: str) -> None:
        """Migrate the tables from this checkout's revision with one of `MIGRATION_TOOLS`."""
        init = ["pillarbox", "init", "--database", self.database_url]
        if tool == "init":
            self.run(*init)
        elif tool == "alembic":
            self.run("alembic", "upgrade", "head")
        elif tool == "django":
            self.run("django", "migrate", "--settings", "settings")
        else:
            run_script(self.database_url, self.run(*init, "--sql", "--since", str(CURRENT)))


def create_releases(folder: Path, database_url: str) -> tuple[Release, Release]:
    """Return this release and the next one, which adds the column ``made_up`` to three tables, and an index."""
    application = shutil.copytree(APPLICATION, folder / "application")
    package = shutil.copytree(PACKAGE, folder / "next_release/pillarbox")
    for variable in ("outbox_event", "outbox_receipt", "inbox_parked"):
        _declare_column(package / "db/schema.py", variable)
    _write_scripts(package / "db/migrations/sql")
    shutil.copy(APPLICATION / "django_migration.py", package / "frameworks/django/migrations/next_revision.py")
    return Release(PACKAGE.parent, application, database_url), Release(package.parent, application, database_url)


def _declare_column(schema: Path, variable: str) -> None:
    """Add the column directly after the table's definition, so that the definitions below it see the column."""
    source = schema.read_text(encoding="utf-8")
    assignments = (node for node in ast.parse(source).body if isinstance(node, ast.Assign))
    [end] = [node.end_lineno for node in assignments if ast.unparse(node.targets[0]) == variable]
    lines = source.splitlines()
    declaration = f'{variable}.append_column(Column("made_up", Integer))'
    schema.write_text("\n".join([*lines[:end], declaration, *lines[end:]]), encoding="utf-8")


def _write_scripts(folder: Path) -> None:
    add_column = "ALTER TABLE pillarbox_{} ADD COLUMN made_up INTEGER".format
    outbox, inbox = [add_column("event"), add_column("receipt")], [add_column("inbox_parked")]
    write_next_revision(folder, {"outbox": outbox, "inbox": inbox})
    check, create = read_index_example()
    indexes = {"postgresql": [check, create], "mysql": [create.replace("IF NOT EXISTS ", "")], "sqlite": [create]}
    for dialect, statements in indexes.items():
        with (folder / dialect / f"{NEXT:04d}_outbox.sql").open("a") as script:
            script.writelines(f"\n{statement};\n" for statement in statements)
