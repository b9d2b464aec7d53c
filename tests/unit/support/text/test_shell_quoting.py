"""A command that Pillarbox suggests can be pasted, whatever names it contains."""

import ast
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import ANY

import pytest

from pillarbox.support.text.commands import adapt_commands, selecting_outbox, shell_quote
from pillarbox.support.text.masking import mask_text, printable
from tests.support.paths import ROOT

NAMES = (
    *("orders", "", "two words", "订单", "*", "~", "#", "a\\", "a!b", "a\tb", "a\nmkdir ran\nb"),
    *("$(mkdir ran)", "`mkdir ran`", "a;mkdir ran", "'$(mkdir ran)'", '"$(mkdir ran)"', "password='$(mkdir ran)"),
    *("O'Brien", "l'été 2", "it's 100%s\\n", "-'%", "-\t", "'$HOME'", "a\n", "\n", "a\r\n\n", "\x1b7", "订\u202e单"),
    "".join(map(chr, range(1, 256))),
)

PROGRAMS = r"pillarbox (?!consumer|ended|$)|manage\.py |kafka-[a-z-]+\.sh |rabbitmq[\w-]+ |aws |nats |pip |chmod |curl "
IN_COMMAND = re.compile(rf"(?:^|`|: )(?:{PROGRAMS})[^`]*$|(?:^| )--[a-z-]+[ =]$")
"""Matches the text before a value that is in a command, or that follows an option."""

BEFORE_ARGUMENT = re.compile(r"(?:^|`|: )pillarbox(?: [a-z][a-z-]*){1,2} $")
"""Matches the text before the first positional argument of a command."""

SAFE_VALUE = re.compile(
    r"(?:shell_quote|quote_arguments)\(.*\)|_?[A-Z_]+"
    r"|selection|options"  # Several words that are already quoted.
    r"|config\.ack_wait|fifo_attribute|finding\.advice"  # Numbers, times and Pillarbox's own words.
    r"|minutes|count_rewound_minutes\(facts\)|ceil\(.*\)|next_offset|search\.next|last_failed_at|earliest|.*\.recorded_at"
)


@pytest.fixture(params=["bash", "dash"])
def shell(request: pytest.FixtureRequest) -> str:
    return shutil.which(request.param) or pytest.skip(f"{request.param} is not installed")


def paste_command(shell: str, folder: Path, *names: str) -> list[str]:
    """Run the command of a hint as it is shown, and return the names that the program receives."""
    hint = adapt_commands(printable(mask_text(f"Run `pillarbox retire {shell_quote(*names)}`.")))
    command = hint.split("`")[1]

    script = f"pillarbox() {{ printf '%s\\0' \"$@\"; }}; {command}"
    output = subprocess.check_output([shell, "-c", script], cwd=folder).decode()
    return output.split("\0")[1:-1]


@pytest.mark.parametrize("name", NAMES, ids=lambda name: name[:20])
def test_a_shown_command_passes_a_name_to_the_program_unchanged(name: str, shell: str, tmp_path: Path) -> None:
    assert paste_command(shell, tmp_path, name, "next") == [name, "next"]
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", ["amqp://app:it's@mq", "amqp://app:secret@mq\n"])
def test_masking_a_name_leaves_the_next_one_quoted(name: str, shell: str, tmp_path: Path) -> None:
    assert paste_command(shell, tmp_path, name, "$(mkdir ran)") == [ANY, "$(mkdir ran)"]
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "words",
    [
        ("--key", "x--outbox"),
        ("--key", "--outbox"),
        ("--type", "a --database b"),
        ("--key", "it's --database b"),
        ("--", "--database"),
    ],
)
def test_a_name_that_looks_like_an_option_does_not_change_the_selected_outbox(words: tuple[str, ...]) -> None:
    with selecting_outbox("eu"):
        command = adapt_commands(f"pillarbox failures replay {shell_quote(*words)}")

    assert command == f"pillarbox failures replay --outbox eu {shell_quote(*words)}"


def find_unquoted_values(source: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)):
        text = ""
        for part in node.values if isinstance(node, ast.JoinedStr) else ():
            if isinstance(part, ast.Constant):
                text += str(part.value)
            elif isinstance(part, ast.FormattedValue):
                value = ast.unparse(part.value)
                may_be_read_as_option = BEFORE_ARGUMENT.search(text) and value.startswith("shell_quote")
                if may_be_read_as_option or (IN_COMMAND.search(text) and not SAFE_VALUE.fullmatch(value)):
                    yield f"{text}{{{value}}}"
                text += "VALUE"


def test_each_value_in_a_suggested_command_is_quoted() -> None:
    assert list(find_unquoted_values('f"Run `pillarbox retire {name}` for {name}."')) == [
        "Run `pillarbox retire {name}"
    ]

    paths = (ROOT / "src").rglob("*.py")
    unquoted = [(path.name, text) for path in paths for text in find_unquoted_values(path.read_text(encoding="utf-8"))]
    assert unquoted == []
