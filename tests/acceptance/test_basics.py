"""Version, help, settings, usage errors and output handling of the command line."""

import importlib.metadata
import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

import pillarbox
from tests.support.cli.processes import Cli, Inline, environment

COMMANDS = (
    ["init"],
    ["relay"],
    ["consume"],
    ["status"],
    ["failures", "list"],
    ["failures", "show"],
    ["failures", "replay"],
    ["demo"],
    ["config", "show"],
)


def test_version_option_prints_the_package_version(cli: Cli) -> None:
    assert cli.run("--version").out == f"pillarbox {pillarbox.__version__}\n"


def test_help_lists_the_commands_and_loads_no_database_or_broker_client(cli: Cli) -> None:
    result = cli.run("--help", env={"PYTHONPROFILEIMPORTTIME": "1"})
    assert result.code == 0
    assert all(command[0] in result.out for command in COMMANDS)
    for heavy in ("sqlalchemy", "pydantic", "alembic", "confluent_kafka", "pika", "pymysql", "psycopg"):
        assert f"| {heavy}\n" not in result.err.replace("|  ", "| "), heavy


def test_help_groups_the_commands_and_gives_each_a_one_line_summary(inline: Inline) -> None:
    result = inline.run("--help", env={"COLUMNS": "80"}).out
    sections = dict(re.findall(r"^(\w[\w ]*):\n((?:  .*\n)+)", result, re.MULTILINE))
    assert list(sections) == [
        "Common commands",
        "Run separately",
        "Inspect",
        "Repair",
        "Set up",
        "Try out and test",
        "Options",
    ]
    assert re.findall(r"^  (\S+)", sections["Common commands"], re.MULTILINE)[:3] == ["run", "status", "failures"]
    del sections["Options"]
    for line in "".join(sections.values()).splitlines():
        assert re.fullmatch(r"  [a-z-]+ +[A-Z].*\.", line)


@pytest.mark.parametrize("command", [["demo"], ["lab", "run", "--rounds", "3"], ["lab", "--help"]], ids=" ".join)
def test_lab_commands_explain_how_to_install_the_lab(
    inline: Inline, monkeypatch: pytest.MonkeyPatch, command: list[str]
) -> None:
    monkeypatch.setattr(importlib.metadata, "entry_points", lambda **_: importlib.metadata.EntryPoints())
    assert inline.run(*command).assert_stderr("[PB-003]", "pip install ./lab").code == 3


@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
def test_a_mistyped_option_is_a_usage_error(inline: Inline, command: list[str]) -> None:
    result = inline.run(*command, "--no-such-option")
    assert result.code == 2
    result.assert_stderr("--no-such-option")


def test_config_show_prints_the_source_of_each_value_and_masks_passwords(inline: Inline, tmp_path: Path) -> None:
    (tmp_path / "pillarbox.toml").write_text("[relay]\nbatch = 5\n", encoding="utf-8")
    env = {"PILLARBOX_DATABASE": "mysql://app:s3cret@db/shop", "PILLARBOX_RELAY__BACTH": "1"}

    result = inline.run("config", "show", "--broker", "kafka://u:s3cret@k", "--json", env=env)

    settings = {setting["key"]: (setting["value"], setting["source"]) for setting in result.json["settings"]}
    assert settings["database"] == ("mysql://app:***@db/shop", "environment PILLARBOX_DATABASE")
    assert settings["broker"] == ("kafka://u:***@k", "flag --broker")
    assert settings["relay.batch"] == (5, "file pillarbox.toml")
    assert settings["relay.lease"] == (15, "default")
    assert "Unknown environment variable `PILLARBOX_RELAY__BACTH`" in result.err
    assert "s3cret" not in result.out + result.err
    table = inline.run("config", "show", env=env)
    assert "relay.batch" in table.out
    assert "s3cret" not in table.out


def test_an_unknown_key_in_the_file_stops_every_command_that_reads_it(inline: Inline, tmp_path: Path) -> None:
    (tmp_path / "other.toml").write_text("[relay]\nbacth = 5\n", encoding="utf-8")
    for command in (["status"], ["relay"], ["init"], ["config", "show"], ["failures", "list"], ["consume", "a:b"]):
        result = inline.run(*command, "--config", "other.toml")
        assert result.code == 3
        result.assert_stderr("[PB-001] Unknown setting `relay.bacth` in other.toml", "Did you mean `relay.batch`?")


@pytest.mark.long
def test_json_errors_have_a_code_a_message_and_a_fix(cli: Cli) -> None:
    result = cli.run("status", "--json")
    assert result.code == 3
    assert result.out == ""
    error = json.loads(result.err)
    assert error["code"] == "PB-001"
    assert error["message"] == "No database is given."
    assert "PILLARBOX_DATABASE=" in error["fix"]
    assert "--app" in error["fix"]


@pytest.mark.parametrize("command", ["status", "run"])
def test_the_plain_command_suggests_manage_py_only_in_a_django_project(inline: Inline, command: str) -> None:
    in_django = inline.run(command, env={"DJANGO_SETTINGS_MODULE": "shop.settings"})
    assert in_django.code != 0
    in_django.assert_stderr("fix: In Django, run `python manage.py pillarbox …`")

    assert "manage.py" not in inline.run(command, env={"DJANGO_SETTINGS_MODULE": ""}).err


def test_log_lines_can_be_json(inline: Inline) -> None:
    env = {"PILLARBOX_LOG__JSON_LINES": "1", "PILLARBOX_NONSENSE": "1"}
    result = inline.run("config", "show", "--json", env=env)
    line = json.loads(result.err)
    assert line["level"] == "warning"
    assert line["logger"] == "pillarbox.config"
    assert line["message"].startswith("Unknown environment variable `PILLARBOX_NONSENSE`")


@pytest.mark.long
@pytest.mark.parametrize("redirected", [">&-", "2>&-", ">&- 2>&-"])
def test_closed_output_stream_is_not_an_error(tmp_path: Path, redirected: str) -> None:
    result = run_in_shell(f"config show {redirected}", tmp_path)
    assert (result.returncode, result.stdout, result.stderr) == (0, result.stdout, b"")


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="this system has no /dev/full")
@pytest.mark.parametrize("command", ["config show", "config show --json"])
@pytest.mark.matrix("once")
def test_full_disk_is_reported_without_a_traceback(tmp_path: Path, command: str) -> None:
    result = run_in_shell(f"{command} > /dev/full", tmp_path)
    assert result.returncode == 1
    assert b"error: the output cannot be written" in result.stderr
    assert b"Traceback" not in result.stderr


@pytest.mark.long
def test_ascii_terminal_gets_escaped_text_and_valid_json(tmp_path: Path) -> None:
    ascii_only = {"PYTHONIOENCODING": "ascii", "PILLARBOX_DATABASE": "mysql://zoë@h/lädchen"}
    assert run_in_shell("--help", tmp_path, ascii_only).returncode == 0
    assert run_in_shell("config show", tmp_path, ascii_only).returncode == 0
    result = run_in_shell("config show --json", tmp_path, ascii_only)
    assert json.loads(result.stdout.decode("ascii"))["settings"][0]["value"] == "mysql://zoë@h/lädchen"
    result = run_in_shell("status --json", tmp_path, ascii_only | {"PILLARBOX_DATABASE": "x://nö"})
    assert "nö" in json.loads(result.stderr.decode("ascii"))["message"]


def test_broken_pipe_prints_no_traceback(tmp_path: Path) -> None:
    result = run_in_shell("config show | true", tmp_path)
    assert result.stderr == b""


def run_in_shell(command: str, folder: Path, env: dict[str, str] | None = None) -> subprocess.CompletedProcess[bytes]:
    line = f"{shlex.quote(sys.executable)} -m pillarbox {command}"
    return subprocess.run(
        line, shell=True, cwd=folder, env=environment(env), capture_output=True, timeout=60, check=False
    )
