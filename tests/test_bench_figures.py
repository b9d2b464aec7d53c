"""The documentation says what the recorded benchmark results say, whichever of them exist."""

from __future__ import annotations

import re

import pytest

from bench.__main__ import parser
from bench.commands.figures import render_files, render_sections, render_sizing_sections, replace_figures
from bench.commands.lab import read_tables
from bench.commands.record import RESULTS, load_results
from bench.peers.report import read_latency_ratio
from bench.readme import render_speed
from bench.runs import RUNS, Summary
from bench.tables import Results

MACHINE = {"at": "2026-01-02T03:04:05Z", "cores": 2, "processor": "Slow", "python": "3.11", "busy_before": 0.02}


def handlers_result(case: str, pillarbox: list[float], pgqueuer: list[float]) -> Summary:
    rounds = {"Pillarbox, sync": pillarbox, "PgQueuer": pgqueuer}
    unit = "ms" if case == "latency" else "events/s"
    return {"bench": "handlers", "case": case, "unit": unit, "rounds": rounds, "machine": MACHINE, "commit": "aaa"}


def test_documentation_shows_the_recorded_results() -> None:
    """If this fails, run ``python -m bench figures``."""
    for path, content in render_files(load_results()).items():
        assert path.read_text(encoding="utf-8") == content


def test_every_recorded_result_is_shown_and_may_be_missing() -> None:
    def render_tables(results: Results) -> dict[str, str]:
        assert render_files(results)
        return render_sections(results) | render_sizing_sections(results) | {"servers": ""}

    results = load_results()
    assert {path.stem for path in RESULTS.iterdir()} == set(results)
    for name, summary in results.items():
        assert render_tables({name: summary}) != render_tables({}), f"No page uses {name}."


@pytest.mark.parametrize(
    ("name", "option"),
    [
        ("peers-steady", "steady_seconds"),
        ("sources-postgres-kafka", "seconds"),
        ("sources-mysql-kafka", "seconds"),
        ("distance", "seconds"),
        ("web", "seconds"),
    ],
)
def test_latency_rounds_are_recorded_for_at_least_ten_seconds(name: str, option: str) -> None:
    [arguments] = (run.arguments for run in RUNS if run.name == name)

    assert getattr(parser().parse_args(arguments.split()), option) >= 10


def test_a_latency_ratio_has_the_range_of_its_rounds_against_the_best_library() -> None:
    medians = {"Pillarbox": [2, 4, 9], "Pillarbox on MySQL": [1, 1, 1], "txoutbox": [2, 2, 3], "PgQueuer": [1, 8, 8]}
    rounds = [{name: {"p50_ms": values[number]} for name, values in medians.items()} for number in range(3)]

    assert f"{read_latency_ratio({'median': medians, 'rounds': rounds}, 'p50_ms'):.1f}" == "2.0 (1.0–3.0)"


def test_the_command_of_every_recorded_result_is_shown() -> None:
    results = load_results()
    pages = "".join(render_files(results).values())

    assert [run.name for run in RUNS if run.name in results and f"`python -m bench {run.arguments}`" not in pages] == []


def test_only_the_tables_of_results_are_kept_from_a_lab_report() -> None:
    report = "# Report\n\nStarted.\n\n## Sending\n\n| a |\n| b |\n\n## Consuming\n\n| c |\n\n### W1-S1\n\n| port |\n"

    assert read_tables(report) == [["| a |", "| b |"], ["| c |"]]


def test_new_figures_replace_the_old_ones() -> None:
    page = "a <!-- figures: idle -->{}<!-- end --> b"

    assert replace_figures(page.format("old"), {"idle": "new"}) == page.format("\n\nnew\n\n")


@pytest.mark.parametrize(
    ("case", "pgqueuer", "cells"),
    [
        ("empty", [1, 2, 3], "| **5 (4–6)** | - | 2 (1–3) |"),
        ("empty", [1, 2, 4], "| 5 (4–6) | - | 2 (1–4) |"),
        ("empty", [7, 8, 9], "| 5 (4–6) | - | **8 (7–9)** |"),
        ("latency", [1, 2, 3], "| 5.0 (4.0–6.0) | - | **2.0 (1.0–3.0)** |"),
    ],
)
def test_a_library_wins_only_if_the_ranges_do_not_overlap(case: str, pgqueuer: list[float], cells: str) -> None:
    results = {f"handlers-{case}": handlers_result(case, [6, 4, 5], pgqueuer)}

    assert cells in render_sections(results)["handlers"]


@pytest.mark.parametrize(("pgqueuer", "bold"), [(85, ["100"]), (95, []), (105, []), (115, ["115"])])
def test_a_small_difference_is_not_a_win_for_either_library(pgqueuer: float, bold: list[str]) -> None:
    results = {"handlers-session": handlers_result("session", [100, 100], [pgqueuer, pgqueuer])}

    assert re.findall(r"\*\*(\d+)", render_sections(results)["handlers"]) == bold


@pytest.mark.parametrize(
    ("case", "guarantees"),
    [
        ("empty", {"Pillarbox, sync": "at least once, in order", "PgQueuer": "at least once"}),
        ("session", {"Pillarbox, sync": "once, in order", "PgQueuer": "at least once", "DBOS": "once"}),
        ("read-wait", {"PgQueuer, with an inbox": "once", "Hand-written": "once, in order"}),
    ],
)
def test_each_figure_is_shown_under_its_guarantee(case: str, guarantees: dict[str, str]) -> None:
    table = render_sections({case: handlers_result(case, [1], [1])})["handlers"]

    assert guarantees.items() <= dict(re.findall(r"\| ([^|]+)<br>\*(.+?)\*", table)).items()


def test_each_row_names_its_own_command_hardware_and_duration() -> None:
    old = handlers_result("empty", [1], [1]) | {"target_seconds": 1.5, "arguments": "handlers empty"}
    new = handlers_result("wait", [1], [1]) | {"shortest_seconds": 10.9, "arguments": "handlers wait"}
    new["machine"] = MACHINE | {"processor": "Fast", "cores": 8, "busy_before": 0.9}

    assert render_sections({"old": old, "new": new})["handlers"].splitlines()[2:] == [
        "| Empty handler<sup>1</sup> | 1 | - | 1 | - | - | about 1.5 |",
        "| Waits 50 ms<sup>2</sup> | 1 | - | 1 | - | - | at least 10 |",
        "",
        "<sup>1</sup> Measured on 2 cores (Slow). Command: `python -m bench handlers empty`.",
        "",
        "<sup>2</sup> Measured on 8 cores (Fast). The CPU was already 90% busy."
        " Command: `python -m bench handlers wait`.",
    ]


@pytest.mark.parametrize(
    ("pgqueuer", "cells"),
    [([1, 2, 3], "| 5.0 | PEER: **2.0** |"), ([1, 2, 4], "| 5.0 (4.0–6.0) | PEER: 2.0 (1.0–4.0) |")],
)
def test_the_readme_shows_a_lead_only_if_the_ranges_do_not_overlap(pgqueuer: list[float], cells: str) -> None:
    rounds = {"Pillarbox, sync": [4, 5, 6], "PgQueuer, with an inbox": pgqueuer}
    quiet = {"rounds": rounds, "unit": "ms", "interval": 15}

    table = render_speed(load_results() | {"handlers-latency-quiet": quiet}, "en")

    assert f"after 15 idle seconds {cells}" in table.replace("PgQueuer with an inbox", "PEER")
