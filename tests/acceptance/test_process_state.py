"""No entry point changes the process-wide state of the application. See docs/operations/process.md."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.acceptance.processes import Cli, environment

APPLICATION = Path(__file__).with_name("process_state_app.py")
SETTINGS = "--database shop:engine --broker database"
COMMANDS = {
    "consume": "consume shop:stock --until-empty --log-json",
    "run": "--app shop:pillarbox run --until-empty --log-json",
    "relay with an application": "--app shop:pillarbox relay --until-empty",
    "relay with an engine": f"relay {SETTINGS} --until-empty",
    "status": f"status {SETTINGS}",
}
PROGRAMS = {
    "embedded": "with pillarbox.running(), stock.start(): assert handled.wait(60)",
    "Consumer.run": "threading.Thread(target=lambda: (handled.wait(60), stock.stop())).start()\n"
    "with pillarbox.running(): stock.run()",
}
ENTRY_POINTS = {
    **{name: ["-m", "pillarbox", *command.split()] for name, command in COMMANDS.items()},
    **{name: ["-c", f"from shop import *\n{program}"] for name, program in PROGRAMS.items()},
}


@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_the_process_state_is_the_same_before_during_and_after(tmp_path: Path, entry_point: str) -> None:
    shutil.copy(APPLICATION, tmp_path / "shop.py")
    variables = environment({"PYTHONPATH": ""})  # The tests' sitecustomize tunes the collector.
    command = [sys.executable, *ENTRY_POINTS[entry_point]]

    result = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=90)

    assert result.returncode == 0 or entry_point == "status", result.stderr
    states = json.loads((tmp_path / "states.json").read_text())
    before = states.pop("before")
    assert before["collector"][1][0] <= 2_000, "the collector was tuned before the import"
    assert "application.log" in str(before["log handlers"]), "basicConfig had no effect"
    assert states.pop("after") == before
    assert states
    documented = {} if entry_point in ("embedded", "status") else {"signals": None}
    for moment, state in states.items():
        assert state | documented == before | documented, moment


def run_with_logging(folder: Path, setup: str, *options: str) -> list[str]:
    """Handle one event in an application that runs `setup` in place of its `basicConfig`. Return stderr's lines."""
    lines = [setup if "basicConfig" in line else line for line in APPLICATION.read_text().splitlines()]
    (folder / "shop.py").write_text("\n".join(lines))
    result = Cli(folder).run("--app", "shop:pillarbox", "run", "--until-empty", *options)
    assert result.code == 0, result.err
    return result.err.splitlines()


def test_a_log_file_gets_all_records_while_stderr_gets_those_of_pillarbox(tmp_path: Path) -> None:
    lines = run_with_logging(tmp_path, "logging.basicConfig(filename='shop.log', level='INFO')", "--log-json")

    assert {json.loads(line)["logger"].split(".")[0] for line in lines} == {"pillarbox"}
    assert "INFO:shop:reserved" in (tmp_path / "shop.log").read_text()
    assert "consumer stock stopped" in (tmp_path / "shop.log").read_text()


def test_a_console_handler_keeps_its_format_and_no_record_is_printed_twice(tmp_path: Path) -> None:
    lines = run_with_logging(tmp_path, "logging.basicConfig(format='shop %(message)s')", "--log-json")

    assert all(line.startswith("shop ") for line in lines)
    assert sum("--log-json does not change" in line for line in lines) == 1


def test_an_application_without_handlers_keeps_its_levels(tmp_path: Path) -> None:
    setup = "logging.root.setLevel('INFO'); logging.getLogger('pillarbox').setLevel('ERROR')"

    lines = run_with_logging(tmp_path, setup, "--log-json")

    assert [json.loads(line)["message"] for line in lines] == ["reserved"]
