"""The commands that Pillarbox suggests for a consumer's dead letters work when they are pasted."""

import shlex
from pathlib import Path

from tests.acceptance.processes import Cli
from tests.acceptance.shop import Shop, parked_event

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

    no_letters = cli.run("--app", "shop:pillarbox", "dead-letters", "list").out
    assert no_letters.startswith("The relay has no dead letters.")
    assert "KeyError: 'total'" in paste(no_letters, "--consumer stock")
    status = cli.run("--app", "shop:pillarbox", "status").out
    assert "1 of 1 dead letter will be processed again" in paste(status, "dead-letters replay", "--yes")
