"""`--help` shows every help text completely, and states the real defaults."""

import re

import pytest

from pillarbox import RelaySettings
from tests.support.docs.commands import COMMANDS, COMMANDS_AND_GROUPS


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_and_option_has_a_help_text(name: str) -> None:
    assert COMMANDS[name].help
    for parameter in COMMANDS[name].params:
        assert parameter.opts == ["--help"] or parameter.help, parameter.name


@pytest.mark.parametrize("name", COMMANDS_AND_GROUPS)
def test_help_texts_are_printed_unchanged(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Brackets are not interpreted as markup and no text is truncated. Only the line breaks may differ."""
    command = COMMANDS_AND_GROUPS[name]
    summaries = [subcommand.help.split("\n\n")[0] for subcommand in getattr(command, "commands", {}).values()]
    COMMANDS_AND_GROUPS["pillarbox"].main([*name.split()[1:], "--help"], standalone_mode=False)
    output = capsys.readouterr().out
    for text in (command.help, *summaries, *(parameter.help for parameter in command.params)):
        assert "".join(text.split()) in "".join(output.split())


def test_relay_help_states_the_default_of_each_setting() -> None:
    settings = {"lease", "broker_timeout", "shutdown_timeout"}
    helps = {parameter.name.removeprefix("relay__"): parameter.help for parameter in COMMANDS["pillarbox relay"].params}
    for name in settings:
        default = getattr(RelaySettings(), name)
        formatted = f"{default:g}" if isinstance(default, float) else str(default)
        assert re.search(rf"\bdefault {formatted}\b|\b{formatted}\b.*\(default\)", helps[name]), name
    assert f"default {RelaySettings().batch_size}" in helps["batch"]
