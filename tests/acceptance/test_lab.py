"""The `pillarbox lab` commands from a user's point of view: real runs, Ctrl-C and invalid options."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from pillarbox_lab import results
from pillarbox_lab.model import FaultResult, Run
from tests.support.cli.processes import Cli, Inline
from tests.support.lab.samples import RUN_FACTS, ghost_cell, sample_run


def test_run_loses_events_without_an_outbox_but_not_with_one(cli: Cli) -> None:
    result = cli.run(
        *("lab", "run", "--window", "W2", "--strategy", "S2", "--strategy", "s5"),
        *("--rounds", "2", "--out", "kept", "--json"),
    )
    assert result.code == 0, result.err
    cells = {cell["strategy"]: cell for cell in result.json["cells"]}
    assert cells["S2"]["seen"] == {"loss": 2}
    assert cells["S5"]["seen"] == {"nothing": 2}
    assert result.json["complete"] is True
    assert {Path(path).name for path in result.json["files"]} == {
        "report.html",
        "report.zh.html",
        "report.md",
        "report.json",
    }
    assert "W2-S2: 2 losses" in result.err  # without a terminal, progress is printed as lines
    page = (cli.folder / "kept" / "report.html").read_text(encoding="utf-8")
    assert "All 2 cells ran as expected." in page
    data = json.loads((cli.folder / "kept" / "report.json").read_text(encoding="utf-8"))
    assert len(data["cells"]) == 2
    run = results.load_run(cli.folder / "kept")
    assert [str(cell.key) for cell in run.cells] == ["W2-S2", "W2-S5"]


def test_run_ignores_the_configuration_file_and_the_environment(cli: Cli) -> None:
    (cli.folder / "pillarbox.toml").write_text("not TOML", encoding="utf-8")
    arguments = ("lab", "run", "--window", "W4", "--strategy", "C2", "--rounds", "1")
    result = cli.run(*arguments, env={"PILLARBOX_RELAY__BATCH": "many"})
    assert result.code == 0, result.out + result.err


def test_ctrl_c_keeps_and_reports_the_finished_cells(cli: Cli) -> None:
    with cli.started("lab", "run", "--window", "B1", "--rounds", "12", "--parallel", "1", "--out", "kept") as running:
        running.wait_for("B1-S1: ")
        running.interrupt()
        result = running.ended(30)
    assert result.code == 130
    assert "Traceback" not in result.err
    assert "This run was interrupted." in result.out
    run = results.load_run(cli.folder / "kept")
    assert run.complete is False
    assert "B1-S1" in [str(cell.key) for cell in run.cells if cell.ran]
    assert "was interrupted" in (cli.folder / "kept" / "report.html").read_text(encoding="utf-8")


# Invalid options --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "code", "messages"),
    [
        (("--window", "W9"), 3, ("PB-001", "W9", "W1, W2")),
        (("--strategy", "S9"), 3, ("PB-001", "S9", "S1, S2")),
        (("--window", "W4", "--strategy", "S1"), 3, ("PB-001", "There is no such cell")),
        (("--rounds", "0"), 2, ("--rounds",)),
        (("--rounds", "many"), 2, ("--rounds",)),
        (("--parallel", "9"), 2, ("--parallel",)),
        (("--database", "not a url"), 3, ("PB-002",)),
        (("--database", "sqlite:///mine.db"), 3, ("PB-002", "its own SQLite files")),
        (("--database", "mysql+pymysql://lab:s3cret@127.0.0.1:1/x"), 4, ("PB-004",)),
        (
            ("--broker", "carrier-pigeon://u:s3cret@loft"),
            3,
            ("PB-002", "does not support the broker carrier-pigeon://u:***@loft"),
        ),
        (("--broker", "database+sqlite:///mine.db"), 3, ("PB-002", "its own database broker")),
        (("--broker", "amqp://guest:s3cret@127.0.0.1:1/"), 4, ("PB-005",)),
        (("--out", "thesis"), 3, ("PB-001", "is not empty")),
    ],
)
def test_invalid_options_are_rejected_before_anything_is_created(
    inline: Inline, options: tuple[str, ...], code: int, messages: tuple[str, ...]
) -> None:
    (inline.folder / "thesis").mkdir()
    (inline.folder / "thesis" / "thesis.tex").write_text("years of work")
    result = inline.run("lab", "run", *options)
    assert result.code == code, result.err
    result.assert_stderr(*messages)
    assert "s3cret" not in result.err
    assert [path.name for path in inline.folder.iterdir()] == ["thesis"]


def test_error_is_a_single_json_object_with_the_json_option(inline: Inline) -> None:
    result = inline.run("lab", "list", "--window", "W9", "--json")
    assert json.loads(result.err)["code"] == "PB-001"


# Listing and reports ----------------------------------------------------------------------------------------------


def test_list_shows_the_state_and_expected_outcomes_of_each_cell(inline: Inline) -> None:
    output = inline.run("lab", "list").out
    assert "W2 crash after commit" in output
    cells = {(cell["window"], cell["strategy"]): cell for cell in inline.run("lab", "list", "--json").json["cells"]}
    assert cells["W1", "S1"]["state"] == "runs"
    assert cells["W1", "S1"]["expected"] == ["ghost"]
    assert cells["W3r", "S1"]["state"] == "impossible"
    assert cells["W2", "S6"]["state"] == "not_run"
    assert cells["W2", "S6"]["reason"]
    assert ("W4", "S1") not in cells


def test_list_includes_the_kafka_transaction_strategy_on_kafka(inline: Inline) -> None:
    result = inline.run(
        "lab", "list", "--broker", "kafka://away:9092", "--database", "mysql://away/x", "--strategy", "S4", "--json"
    )
    assert {cell["state"] for cell in result.json["cells"] if cell["window"] in ("B2", "B4")} == {"runs"}


def test_report_can_be_generated_for_a_killed_run(inline: Inline) -> None:
    folder = inline.folder / "kept"
    results.save_run(folder, Run(RUN_FACTS, (), complete=False))
    results.save_cell(folder, ghost_cell())
    result = inline.run("lab", "report", "kept")
    assert result.code == 0, result.err
    assert "20 ghosts" in result.out
    assert "was interrupted" in result.out
    assert (folder / "report.zh.html").is_file()


def test_report_prints_one_line_per_problem(inline: Inline) -> None:
    run = sample_run()
    lossy = next(cell.key for cell in run.cells if FaultResult.LOSS in cell.surprises)
    results.save_run(inline.folder / "kept", run)
    output = inline.run("lab", "report", "kept").out
    assert f"unexpected: {lossy}: observed but not expected: loss (1 of 20 events)" in output
    assert "not finished: W4-C1: BrokerUnavailableError" in output


def test_report_rejects_a_folder_without_a_run(inline: Inline) -> None:
    inline.run("lab", "report", ".").assert_stderr("PB-001", "does not contain a lab run")


@pytest.mark.parametrize(
    ("url", "code"),
    [
        ("kafka://host", "PB-002"),
        ("rocketmq://me:s3cret@host", "PB-002"),
        ("rocketmq://x?broker=127.0.0.1:1", "PB-005"),
    ],
)
def test_unusable_rocketmq_is_rejected_before_anything_is_created(
    inline: Inline, tmp_path: Path, url: str, code: str
) -> None:
    result = inline.run("lab", "run", "--rocketmq", url, "--out", str(tmp_path / "report"))
    assert code in result.err
    assert "s3cret" not in result.err
    assert not (tmp_path / "report").exists()
