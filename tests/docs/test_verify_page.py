"""The commands and files on the page "Verify the guarantees" exist."""

import re
import shlex
from typing import Any

import pytest
import typer.main

from bench.__main__ import parser as bench_parser
from pillarbox.cli.app import make_app
from pillarbox_lab.matrix.run import plan_matrix
from pillarbox_lab.matrix.schedule import LabOptions
from pillarbox_lab.model import Planned
from tests.support.paths import ROOT

ENGLISH = (ROOT / "docs/reference/verify.md").read_text(encoding="utf-8")
CHINESE = (ROOT / "docs/zh/reference/verify.md").read_text(encoding="utf-8")
LAST_COLUMN = re.compile(r"`([^`]+)` \|$", re.MULTILINE)
COMMANDS = LAST_COLUMN.findall(ENGLISH)
URLS = {"KAFKA_URL": "kafka://host:9092", "AMQP_URL": "amqp://host"}


def test_both_languages_have_the_same_commands_and_name_existing_files() -> None:
    assert {line.split()[0] for line in COMMANDS} == {"pillarbox", "make"}
    assert LAST_COLUMN.findall(CHINESE) == COMMANDS
    assert all((ROOT / path).exists() for path in re.findall(r"`(examples/[^`]*)`", ENGLISH + CHINESE))


def test_both_languages_give_each_row_the_same_existing_source_folder() -> None:
    english, chinese = (re.findall(r"\| `([\w/]+/)` \| `[^`]+` \|$", page, re.MULTILINE) for page in (ENGLISH, CHINESE))
    assert english == chinese
    assert len(english) == len(COMMANDS)
    for folder in english:
        assert (ROOT / ("" if folder.startswith(("lab/", "examples/")) else "src/pillarbox") / folder).is_dir(), folder


def test_each_pillarbox_command_accepts_its_arguments() -> None:
    root: Any = typer.main.get_command(make_app())
    for line in (line for line in COMMANDS if line.startswith("pillarbox ")):
        command, words = root, shlex.split(line)[1:]
        while hasattr(command, "commands"):
            command = command.commands[words.pop(0)]
        values = command.make_context(line, words).params
        if line.startswith("pillarbox lab run"):
            options = LabOptions(
                values["database"] and "postgresql+psycopg://host/db",
                URLS.get(values["broker"]),
                tuple(values["window"] or ()),
                tuple(values["strategy"] or ()),
                rocketmq=values["rocketmq"] and "rocketmq://proxy:8081?broker=host:10911",
                debezium=values["debezium"],
            )
            assert any(isinstance(plan, Planned) for plan in plan_matrix(options).values()), f"{line} runs nothing"


@pytest.mark.parametrize("line", [line for line in COMMANDS if line.startswith("make ")])
def test_a_make_target_exists_and_accepts_its_arguments(line: str) -> None:
    _, target, *variables = shlex.split(line)
    arguments = "".join(variables).removeprefix("ARGS=").split()
    assert f"\n{target}:" in (ROOT / "Makefile").read_text(encoding="utf-8")
    if target == "bench":
        bench_parser().parse_args(arguments)
    else:
        for option in arguments:
            assert f'"{option}"' in (ROOT / "examples" / target / "__main__.py").read_text(encoding="utf-8")
