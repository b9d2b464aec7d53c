"""docs/cli.md has a section for each command that names its options, and the table of exit codes."""

import re
from collections.abc import Iterator
from typing import Any

import pytest
import typer.main
from typer.testing import CliRunner

from pillarbox.cli.app import make_app
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.config import RelayConfig
from pillarbox.relay import RelaySettings
from tests.paths import ROOT

TEXT = (ROOT / "docs" / "cli.md").read_text(encoding="utf-8")
SECTIONS = dict(re.findall(r"^## `(pillarbox[^`]*)`\n(.*?)(?=^## |\Z)", TEXT, re.MULTILINE | re.DOTALL))


def tree(command: Any, path: str = "pillarbox") -> Iterator[tuple[str, Any]]:
    yield path, command
    for name, below in getattr(command, "commands", {}).items():
        yield from tree(below, f"{path} {name}")


HELPS = dict(tree(typer.main.get_command(make_app())))
COMMANDS = {path: command for path, command in HELPS.items() if not hasattr(command, "commands")}


@pytest.mark.parametrize("name", COMMANDS)
def test_each_command_has_its_section_with_its_options(name: str) -> None:
    section = SECTIONS[name]
    for parameter in COMMANDS[name].params:
        for option in parameter.opts:
            if option.startswith("--") and option != "--help":
                assert f"`{option}`" in section or f"`{option} " in section, option


@pytest.mark.parametrize("name", COMMANDS)
def test_each_command_and_option_says_in_the_help_what_it_does(name: str) -> None:
    assert COMMANDS[name].help
    for parameter in COMMANDS[name].params:
        assert parameter.opts == ["--help"] or parameter.help, parameter.name


@pytest.mark.parametrize("name", HELPS)
def test_the_help_shows_every_text_as_it_is_written(name: str) -> None:
    """Brackets are text and no markup, and nothing is cut; only where lines end is the terminal's."""
    command = HELPS[name]
    below = [one.help.split("\n\n")[0] for one in getattr(command, "commands", {}).values()]
    shown = CliRunner().invoke(make_app(), [*name.split()[1:], "--help"]).output
    for text in (command.help, *below, *(one.help for one in command.params)):
        assert "".join(text.split()) in "".join(shown.split())


def test_the_help_of_relay_names_the_defaults_of_its_settings() -> None:
    settings = {"lease", "broker_deadline", "stop_deadline", "on_failure"}
    helps = {parameter.name.removeprefix("relay__"): parameter.help for parameter in COMMANDS["pillarbox relay"].params}
    for name in settings:
        default = getattr(RelayConfig(), name)
        shown = f"{default:g}" if isinstance(default, float) else str(default)
        assert re.search(rf"\bdefault {shown}\b|\b{shown}\b.*\(default\)", helps[name]), name
    usual = RelaySettings(batch=RelayConfig().batch)
    assert (
        f"default {usual.batch_size('polling')}; {usual.batch_size('log')} from the transaction log" in helps["batch"]
    )


def test_no_section_describes_a_command_or_option_that_is_gone() -> None:
    assert set(SECTIONS) == set(COMMANDS)
    for name, section in SECTIONS.items():
        known = {option for parameter in COMMANDS[name].params for option in parameter.opts}
        table = [line for line in section.splitlines() if line.startswith("| `--")]
        assert {re.match(r"\| `(--[a-z-]+)", line).group(1) for line in table} <= known  # type: ignore[union-attr]


@pytest.mark.parametrize("code", ExitCode)
def test_each_exit_code_is_in_the_table(code: ExitCode) -> None:
    assert re.search(rf"^\| {code.value} \| `{code.name}` \|", TEXT, re.MULTILINE)
