"""No entry point changes the process-wide state of the application. See docs/reference/processes.md."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cli.processes import Cli, environment
from tests.support.cli.shop import Shop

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
    result = run_python(tmp_path, *ENTRY_POINTS[entry_point])

    assert result.returncode == 0 or entry_point == "status", result.stderr
    check_states(tmp_path, handles_signals=entry_point not in ("embedded", "status"))


DJANGO_PROJECT = """
import django
from django.conf import settings
from django.core.management import call_command
from shop import *

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}},
    INSTALLED_APPS=["pillarbox.frameworks.django"],
    PILLARBOX={"BROKER": "database", "RUN_RELAY": True},
    TIME_ZONE=None,  # Otherwise Django sets the variable TZ.
)
django.setup()
from pillarbox.frameworks.django import Consumer, relays

mail = Consumer("mail", sources=["orders"])
mail.on("order.placed")(lambda event: (record_state("in the handler"), handled.set()))
"""
DJANGO_PROGRAMS = {
    "commands": "call_command('pillarbox', 'relay', '--until-empty')\n"
    "call_command('pillarbox', 'consume', '__main__:mail', '--until-empty', '--log-json')",
    "embedded": "relays.start()\nwith mail.start(): handled.wait(60)",
}


@pytest.mark.parametrize("entry_point", DJANGO_PROGRAMS)
def test_the_process_state_of_a_django_project_stays_the_same(tmp_path: Path, entry_point: str) -> None:
    result = run_python(tmp_path, "-c", f"{DJANGO_PROJECT}{DJANGO_PROGRAMS[entry_point]}\nassert handled.is_set()")

    assert result.returncode == 0, result.stderr
    check_states(tmp_path, handles_signals=entry_point == "commands")


def run_python(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    shutil.copy(APPLICATION, folder / "shop.py")
    variables = environment({"PYTHONPATH": ""})  # The tests' sitecustomize tunes the collector.
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=90)


def check_states(folder: Path, *, handles_signals: bool) -> None:
    states = json.loads((folder / "states.json").read_text())
    before = states.pop("before")
    assert before["collector"][1][0] <= 2_000, "the collector was tuned before the import"
    assert "application.log" in str(before["log handlers"]), "basicConfig had no effect"
    assert states.pop("after") == before
    assert states
    documented = {"signals": None} if handles_signals else {}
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


@pytest.mark.parametrize("debug", [True, False])
def test_a_record_is_printed_once_whether_or_not_djangos_console_handler_prints_it(tmp_path: Path, debug: bool) -> None:
    setup = (
        f"import django.conf; django.conf.settings.configure(DEBUG={debug}); django.setup(); "
        "shop = logging.getLogger('shop'); shop.parent = logging.getLogger('django'); "
        "shop.info = shop.error"  # Errors also reach the handler that sends mail.
    )

    assert sum(line.endswith("reserved") for line in run_with_logging(tmp_path, setup)) == 1


def test_dict_config_does_not_disable_the_loggers_that_the_command_created_before_it(tmp_path: Path) -> None:
    lines = run_with_logging(tmp_path, "import logging.config; logging.config.dictConfig({'version': 1})")

    assert any("pillarbox.consumer: consumer stock stopped" in line for line in lines)


def test_an_application_without_handlers_keeps_its_levels(tmp_path: Path) -> None:
    setup = "logging.root.setLevel('INFO'); [logging.getLogger(n).setLevel('ERROR') for n in ('pillarbox', 'alembic')]"

    lines = run_with_logging(tmp_path, setup, "--log-json")

    assert [json.loads(line)["message"] for line in lines] == ["reserved"]


def test_a_command_reports_a_rabbitmq_outage_without_pikas_tracebacks(cli: Cli, shop: Shop) -> None:
    shop.add_events(1)

    result = cli.run("relay", "--until-empty", "--timeout", "1", "--broker", "amqp://127.0.0.1:1", env=shop.env)

    assert "Connection refused" in result.err
    assert "pika." not in result.err
