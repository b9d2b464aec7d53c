"""The commands that Pillarbox suggests for a consumer's dead letters work when they are pasted."""

import shlex
from pathlib import Path

from tests.support.cli.processes import Cli
from tests.support.cli.shop import Shop, parked_event

APPLICATION = """
from pillarbox import Pillarbox, sqlite_engine

pillarbox = Pillarbox(sqlite_engine("sqlite:///shop.db"), broker="database")
pillarbox.consumer("stock", sources=["orders", "payments"])
"""


def test_suggested_commands_keep_the_application(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(APPLICATION)
    Shop.create(f"sqlite:///{tmp_path / 'shop.db'}", "database").park(parked_event("e-1", "a", "KeyError: 'total'"))

    def paste(output: str, words: str, *more: str) -> str:
        program, *arguments = shlex.split(next(line for line in output.splitlines() if words in line))
        assert program == "pillarbox"
        return cli.run(*arguments, *more).out

    assert cli.run("--app", "shop:pillarbox", "failures", "list").out.count("KeyError: 'total'") == 1
    status = cli.run("--app", "shop:pillarbox", "status").out
    assert "Replayed 1 event" in paste(status, "failures replay", "--yes")


def test_suggested_commands_keep_the_database(cli: Cli, tmp_path: Path) -> None:
    database = f"sqlite:///{tmp_path / 'my shop.db'}"
    Shop.create(database, "database").park(parked_event("e-1", "a", "KeyError: 'total'"))
    status = cli.run("status", "--database", database).out
    _, *arguments = shlex.split(next(line for line in status.splitlines() if "failures replay" in line))
    assert "Replayed 1 event" in cli.run(*arguments, "--yes").out
