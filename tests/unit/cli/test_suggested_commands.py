"""A suggested command acts on the same outbox as the command that printed it."""

from collections.abc import Iterator
from contextvars import copy_context
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from pillarbox.cli import main
from pillarbox.cli.app import make_app
from pillarbox.support.text.commands import OPTIONS, WITH_APPLICATION, adapt_commands, running_as, selecting_outbox

SELECTING = ("--config", "--database", "--outbox", "--table-prefix")


def adapt(text: str, *options: str) -> str:
    context = copy_context()
    context.run(OPTIONS.set, tuple((option, "x") for option in options))
    return context.run(adapt_commands, text)


def all_commands(command: Any, name: str) -> Iterator[tuple[str, set[str]]]:
    for child_name, child in getattr(command, "commands", {}).items():
        yield from all_commands(child, f"{name} {child_name}")
    if not hasattr(command, "commands"):
        yield name, {option for parameter in command.params for option in parameter.opts}


def test_each_command_gets_the_options_that_it_accepts() -> None:
    for name, accepted in all_commands(get_command(make_app()), "pillarbox"):
        if name.split()[1] not in ("demo", "lab"):  # They must not run on the application's database.
            expected = "".join(f" {option} x" for option in SELECTING if option in accepted)
            assert adapt(f"Run `{name} A`.", *SELECTING) == f"Run `{name}{expected} A`."


def test_a_command_that_selects_an_outbox_keeps_it() -> None:
    assert adapt("pillarbox init --database URL", "--config", "--outbox") == "pillarbox init --config x --database URL"


def run(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    with pytest.raises(SystemExit):
        main(arguments, name="python manage.py pillarbox")
    return "".join(capsys.readouterr())


def test_runbooks_name_the_program(capsys: pytest.CaptureFixture[str]) -> None:
    output = run(capsys, "runbook", "broker-changed")
    assert "`python manage.py pillarbox " in output
    assert "`pillarbox " not in output


def test_the_doctor_names_the_program_and_the_database(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    database = f"sqlite:///{tmp_path / 'shop.db'}"
    run(capsys, "init", "--database", database)
    assert f"python manage.py pillarbox relay --database {database}" in run(capsys, "doctor", "--database", database)


def test_a_password_is_not_repeated(capsys: pytest.CaptureFixture[str]) -> None:
    output = run(capsys, "relay", "--batch", "0", "--database", "postgresql://app:s3cret@127.0.0.1:1/shop")
    assert "config show --database 'postgresql://app:***@127.0.0.1:1/shop'" in output
    assert "s3cret" not in output


def test_a_command_that_needs_the_application_names_it_if_it_is_known() -> None:
    assert adapt_commands(f"{WITH_APPLICATION} init") == "pillarbox --app MODULE:NAME init"
    with running_as("pillarbox --app shop:box"):
        assert adapt_commands(f"{WITH_APPLICATION} init") == "pillarbox --app shop:box init"


def test_the_page_of_one_outbox_selects_no_other_outbox() -> None:
    with running_as("pillarbox", (("--outbox", "eu"), ("--outbox", "us"))), selecting_outbox("us"):
        assert adapt_commands("pillarbox status") == "pillarbox status --outbox us"
