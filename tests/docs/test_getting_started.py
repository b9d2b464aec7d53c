"""The README's example, the quick starts and the tutorial work as written, including their shell commands."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.docs.quickstart import STEP, Reader, follow_page
from tests.paths import ROOT

BIN = Path(sys.executable).parent
GETTING_STARTED = ROOT / "docs" / "getting-started"

# Defines a shell function that repeats a command until its output contains a text.
EVENTUALLY = """
eventually() {
    local expected=$1 deadline=$((SECONDS + 120)); shift
    until output=$("$@") && [[ $output == *"$expected"* ]]; do
        if ((SECONDS > deadline)); then echo "$*: expected $expected, got $output"; exit 1; fi
        sleep 1
    done
}
"""


def test_the_readme_example_handles_its_event_once(tmp_path: Path) -> None:
    assert follow_page(ROOT / "README.md", tmp_path, BIN) == 1


@pytest.mark.parametrize("name", ["sqlalchemy", "django", "fastapi"])
@pytest.mark.matrix("once")
def test_a_quick_start_handles_its_sync_and_its_async_event_once(name: str, tmp_path: Path) -> None:
    assert follow_page(GETTING_STARTED / f"{name}.md", tmp_path, BIN) == 2


@pytest.mark.parametrize("command", ["echo other", r"printf 'done\ndone\n'", "sh -c 'echo done; exit 1'"])
def test_the_reader_notices_missing_output_repeated_output_and_failures(command: str, tmp_path: Path) -> None:
    with Reader(tmp_path, BIN) as reader, pytest.raises(AssertionError, match=r"Expected 'done'|Exit code 1"):
        reader.follow(f"```console\n$ {command}\ndone\n```\n")


@pytest.mark.timeout(360)
@pytest.mark.long
def test_the_tutorial_ends_with_one_reservation_per_order(postgres_url: str, rabbitmq_url: str, tmp_path: Path) -> None:
    """The tutorial uses background jobs and shell variables, so all its commands run as one script."""
    text = (GETTING_STARTED / "tutorial.md").read_text(encoding="utf-8")
    text = text.replace("postgresql+psycopg://app:secret@localhost/shop", postgres_url)
    text = text.replace("amqp://app:secret@localhost/", rabbitmq_url)
    models = next(STEP.finditer((GETTING_STARTED / "sqlalchemy.md").read_text(encoding="utf-8")))
    reader, script = Reader(tmp_path, BIN), ["set -ex", EVENTUALLY]
    for step in (models, *STEP.finditer(text)):
        if step["language"] == "python":
            reader.follow(step[0])
        elif step["directive"] == "eventually":
            command, shown = step["text"].splitlines()
            script.append(f"eventually '{shown.strip('.')}' {command.removeprefix('$ ')}")
        else:
            script += re.findall(r"^\$ (.*)", step["text"], re.MULTILINE)
    script[script.index("pillarbox status")] += " || test $? = 1"  # the missing relay is a critical finding
    assert any("orders: 511, reservations: 511, duplicates: 0" in line for line in script)

    with (log := tmp_path / "shell.log").open("wb") as output:
        shell = subprocess.Popen(
            ["bash", "-c", "\n".join([*script, "wait $RELAY", "wait $CONSUMER"])],
            cwd=tmp_path,
            env=reader.environment,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        assert shell.wait(300) == 0, log.read_text(encoding="utf-8")[-3000:]
    finally:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()
