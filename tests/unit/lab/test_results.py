"""A run's results survive a round trip through JSON, whatever text they contain and however the run ended."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import ValidationError, convert
from msgspec.structs import replace

from pillarbox.errors import ConfigError
from pillarbox_lab import model, results
from pillarbox_lab.matrix.run import rerun_command
from pillarbox_lab.matrix.schedule import LabOptions
from pillarbox_lab.model import CellKey, CellResult, NotVisible, Run
from pillarbox_lab.results import to_json
from tests.support.lab.samples import RUN_FACTS, ghost_cell, sample_run

NUMBERS = st.integers() | st.floats(allow_nan=False)
TEXT = st.text(st.characters(exclude_categories=()))  # includes lone surrogates
NOT_VISIBLE = st.builds(NotVisible, TEXT)
SETTING_VALUES = st.recursive(
    st.none() | st.booleans() | NUMBERS | TEXT | NOT_VISIBLE,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT | st.just("is"), inner, max_size=2),
    max_leaves=8,
)
EVENTS = TEXT.map(model.EventId)
OUTCOMES = st.frozensets(st.sampled_from(model.FaultResult))
TIMES = st.floats(allow_nan=False)
ROWS = st.builds(
    model.Row, TEXT, st.dictionaries(TEXT | st.just("is"), st.none() | TEXT, max_size=3), st.none() | TIMES
)
RECORDS = st.builds(model.Record, EVENTS, TEXT, st.dictionaries(TEXT, TEXT, max_size=2), st.none() | TIMES)
ROW_TUPLES = st.lists(ROWS, max_size=2).map(tuple)
FACTS = st.builds(
    model.Facts,
    EVENTS,
    st.none() | ROWS,
    st.lists(RECORDS, max_size=2).map(tuple) | NOT_VISIBLE,
    st.none() | ROWS | NOT_VISIBLE,
    ROW_TUPLES,
    st.dictionaries(TEXT, ROW_TUPLES, max_size=2),
    st.dictionaries(TEXT, ROW_TUPLES, max_size=2),
)
FAULTS = (
    st.builds(model.Kill, TEXT)
    | st.builds(model.Fail, TEXT)
    | st.builds(model.Freeze, TEXT)
    | st.builds(model.LoseResponse, TEXT, st.sampled_from(("database", "broker")))
    | st.builds(model.CommitFails, TEXT)
)
PLANS = (
    st.builds(model.Planned, FAULTS, OUTCOMES, TEXT, OUTCOMES)
    | st.builds(model.Impossible, TEXT)
    | st.builds(model.NotRun, OUTCOMES, TEXT, TEXT)
)
CELLS = st.builds(
    CellResult,
    st.builds(CellKey, TEXT, TEXT),
    PLANS,
    st.lists(FACTS, max_size=2).map(tuple),
    st.lists(
        st.builds(
            model.Verdict,
            EVENTS,
            st.booleans(),
            st.none() | st.booleans(),
            OUTCOMES,
            st.dictionaries(TEXT, st.integers(), max_size=2),
            TEXT,
        ),
        max_size=2,
    ).map(tuple),
    st.lists(
        st.builds(
            model.TimelineEntry,
            TIMES,
            st.sampled_from(model.Actor),
            TEXT,
            st.none() | EVENTS,
            st.sampled_from(("lab", "database", "broker")),
            st.sampled_from(("step", "fault", "end")),
        ),
        max_size=2,
    ).map(tuple),
    st.lists(st.builds(model.Exit, TEXT, st.integers(), TEXT, TIMES), max_size=2).map(tuple),
    st.dictionaries(TEXT, SETTING_VALUES, max_size=3),
    st.dictionaries(TEXT, SETTING_VALUES, max_size=2),
    st.dictionaries(TEXT, SETTING_VALUES, max_size=2),
    TEXT,
    TIMES,
    st.none() | TEXT,
)


@settings(max_examples=25, deadline=None)
@given(CELLS)
def test_cell_survives_a_round_trip(cell: CellResult) -> None:
    text = results.dump_json(to_json(cell))
    text.encode("utf-8")
    assert convert(results.load_json(text), CellResult) == cell


@settings(max_examples=25, deadline=None)
@given(SETTING_VALUES)
def test_any_setting_value_survives_a_round_trip(value: Any) -> None:
    cell = CellResult(CellKey("W1", "S1"), model.Impossible(""), settings={"value": value})
    assert convert(results.load_json(results.dump_json(to_json(cell))), CellResult) == cell


def test_run_can_be_saved_and_loaded(tmp_path: Path) -> None:
    run = sample_run()
    results.prepare_folder(tmp_path)
    results.save_run(tmp_path, run)
    assert results.load_run(tmp_path) == run


def test_killed_run_keeps_its_finished_cells(tmp_path: Path) -> None:
    results.prepare_folder(tmp_path)
    results.save_run(tmp_path, Run(RUN_FACTS, (), complete=False))
    results.save_cell(tmp_path, ghost_cell())
    (tmp_path / "cells" / ".W2-S2.json.abc").write_text(
        '{"format": 1, "ce'
    )  # the lab was killed while writing this file
    loaded = results.load_run(tmp_path)
    assert loaded == Run(RUN_FACTS, (ghost_cell(),), complete=False)


def test_failed_write_leaves_the_file_unchanged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "report.html"
    results.write_atomically(path, "before")

    def fail_with_full_disk(_descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", fail_with_full_disk)
    with pytest.raises(OSError, match="No space"):
        results.write_atomically(path, "after")
    assert path.read_text() == "before"
    assert list(tmp_path.iterdir()) == [path]


def test_folder_with_other_files_is_rejected_and_left_unchanged(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("years of work")
    with pytest.raises(ConfigError, match="is not empty"):
        results.prepare_folder(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["thesis.tex"]


def test_second_run_in_the_same_folder_replaces_the_first(tmp_path: Path) -> None:
    for run in (sample_run(), Run(RUN_FACTS, (ghost_cell(),))):
        results.prepare_folder(tmp_path)
        results.save_run(tmp_path, run)
    assert results.load_run(tmp_path).cells == (ghost_cell(),)


@pytest.mark.parametrize("content", ['{"epochs": 3}', "[]", "{", '{"format": 1, "facts": "mine"}'])
def test_run_json_of_another_program_is_not_mistaken_for_a_lab_run(tmp_path: Path, content: str) -> None:
    (tmp_path / "run.json").write_text(content)
    (tmp_path / "cells").mkdir()
    (tmp_path / "cells" / "stem.json").write_text("precious")
    with pytest.raises(ConfigError, match="does not contain a lab run"):
        results.prepare_folder(tmp_path)
    assert (tmp_path / "cells" / "stem.json").read_text() == "precious"


def test_output_path_that_is_a_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="cannot be used"):
        results.create_folder(tmp_path / "file")


def test_a_password_with_a_space_is_masked_in_the_command() -> None:
    options = LabOptions("mysql+pymysql://app:very secret@db/", "amqp://app:also secret@mq/")
    command = rerun_command(options)
    assert "secret" not in command
    assert "mysql+pymysql://app:***@db/" in command


def test_folder_with_kafka_experiments_can_also_store_a_run(tmp_path: Path) -> None:
    (tmp_path / "kafka.json").write_text("[]")
    results.prepare_folder(tmp_path)
    assert (tmp_path / "cells").is_dir()


@pytest.mark.parametrize(
    "content",
    ["", "{", "[]", "[" * 100_000, '{"format": 2}', '{"format": 1}', '{"format": 1, "facts": {}, "complete": true}'],
)
def test_invalid_run_file_raises_a_config_error(tmp_path: Path, content: str) -> None:
    (tmp_path / "run.json").write_text(content)
    with pytest.raises(ConfigError):
        results.load_run(tmp_path)


def test_folder_without_a_run_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="does not contain a lab run"):
        results.load_run(tmp_path)


def test_field_of_the_wrong_type_is_rejected() -> None:
    data = to_json(ghost_cell())
    for wrong in ({"plan": {"is": "Kill", "point": "x"}}, {"key": None}, {"seconds": "3"}, {"facts": {}}):
        with pytest.raises(ValidationError):
            convert(data | wrong, CellResult)


def test_unknown_fields_are_ignored_and_missing_ones_get_defaults() -> None:
    cell = replace(ghost_cell(), seconds=0.0)
    stored = results.load_json(results.dump_json(to_json(cell)))
    data = {name: value for name, value in stored.items() if name != "seconds"}
    assert convert(data | {"color": "blue"}, CellResult) == cell
