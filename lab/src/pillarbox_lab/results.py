"""A run of the lab in a folder: ``run.json``, and ``cells/W1-S1.json`` for each cell, written as it ends.

Each file is written beside its place and moved there, so that whoever reads meets a whole one, whatever ended the run.
Keys are text in them, and a set is a sorted list.
"""

from __future__ import annotations

import json
import os
import tempfile
from pathlib import Path
from typing import Any, Final

import msgspec

from pillarbox.errors import ConfigError
from pillarbox_lab.model import CellResult, NotVisible, Run, RunFacts

FORMAT: Final = 1
"""Of the files. A reader refuses a newer one; fields that are only added do not raise it."""

_RUN, _CELLS = "run.json", "cells"


def prepare(folder: Path) -> None:
    """Make ``folder`` ready for a run: it is made, or is empty, or holds an earlier run, whose cells are removed.

    Raises ConfigError (PB-001) for a folder with anything else in it, and for one that cannot be made.
    """
    check(folder)
    try:
        (folder / _CELLS).mkdir(parents=True, exist_ok=True)
        for old in (folder / _CELLS).glob("*.json"):
            old.unlink()
    except OSError as error:
        raise _unusable(folder, error) from error


def make(folder: Path) -> None:
    """Make ``folder`` where it is missing, before anything is run whose result is to go there. Raises ConfigError
    (PB-001)."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise _unusable(folder, error) from error


def check(folder: Path) -> None:
    """Refuse what :func:`prepare` would refuse, and change nothing."""
    try:
        if not folder.exists() or not any(folder.iterdir()) or _is_ours(folder):
            return
    except OSError as error:
        raise _unusable(folder, error) from error
    raise ConfigError(
        f"--out {folder} is not empty, and what is in it is no run of the lab.",
        fix="Name a new folder, or one that an earlier `pillarbox lab run` made.",
    )


def _is_ours(folder: Path) -> bool:
    """By what the files say: other programs have a ``run.json``, too, and ``cells`` is about to be emptied."""
    run, trials = _content(folder / _RUN), _content(folder / "kafka.json")
    if run is not None:
        return isinstance(run, dict) and isinstance(run.get("facts"), dict) and run["facts"].get("is") == "RunFacts"
    return isinstance(trials, list) and not (folder / _CELLS).exists()


def _content(file: Path) -> object:
    try:
        return json.loads(file.read_bytes())
    except (FileNotFoundError, ValueError, RecursionError):
        return None


def save_cell(folder: Path, cell: CellResult) -> None:
    """Write one cell's file; a run that is ended later keeps it."""
    place = folder / _CELLS
    place.mkdir(parents=True, exist_ok=True)
    file, text = place / f"{cell.key}.json", as_text({"format": FORMAT, "cell": to_json(cell)})
    if not file.is_file() or file.read_text(encoding="utf-8") != text:
        write_atomically(file, text)


def save_run(folder: Path, run: Run) -> None:
    """Write ``run.json`` and every cell of ``run``; with none at the start, so that a killed run can be read."""
    folder.mkdir(parents=True, exist_ok=True)
    for cell in run.cells:
        save_cell(folder, cell)
    order = [str(cell.key) for cell in run.cells]
    about = {"format": FORMAT, "complete": run.complete, "facts": to_json(run.facts), "cells": order}
    write_atomically(folder / _RUN, as_text(about | {"summary": _summarize(run)}))


def _summarize(run: Run) -> dict[str, object]:
    """Build the summary that `pillarbox doctor --lab-report` reads without importing the lab."""
    return {
        "started_at": run.facts.started,
        "complete": run.complete,
        "scenarios_run": sum(cell.ran for cell in run.cells),
        "problems": [
            {"scenario": str(cell.key), "error": cell.error, "command": cell.command}
            for cell in run.cells
            if cell.surprises or cell.error
        ],
    }


def load_run(folder: Path) -> Run:
    """The run in ``folder``: cells in the order of ``run.json``, those that it does not name behind them.

    Raises ConfigError (PB-001) when there is none, or a file is not what this release wrote or can read.
    """
    about = _read(folder / _RUN)
    order = {name: at for at, name in enumerate(about.get("cells", ()))}
    files = sorted((folder / _CELLS).glob("*.json"), key=lambda one: (order.get(one.stem, len(order)), one.stem))
    try:
        return Run(
            msgspec.convert(about["facts"], RunFacts),
            tuple(msgspec.convert(_read(one)["cell"], CellResult) for one in files),
            complete=about["complete"] is True,
        )
    except (KeyError, msgspec.ValidationError) as error:
        raise ConfigError(f"{folder} holds no run that can be read: {error}.", fix=_FIX) from error


def to_json(value: object) -> Any:
    """``value`` of the model as what ``json.dumps`` takes.

    >>> to_json(NotVisible("a file"))
    {'is': 'NotVisible', 'why': 'a file'}
    """
    # str: evidence is read by people, and is no reason to end a run.
    return msgspec.to_builtins(value, str_keys=True, order="deterministic", enc_hook=str)


def from_text(text: str) -> Any:
    """What :func:`as_text` made ``text`` from; evidence that was not visible is so again, wherever it stands."""
    return json.loads(text, object_hook=_seen)


def _seen(data: dict[str, Any]) -> Any:
    return NotVisible(data["why"]) if data.get("is") == "NotVisible" and data.keys() == {"is", "why"} else data


def as_text(data: object) -> str:
    """JSON for a file: indented, and other scripts readable where the text is whole."""
    text = json.dumps(data, ensure_ascii=False, indent=1)
    try:
        text.encode("utf-8")
    except UnicodeEncodeError:  # half of a surrogate pair in an error's text: only as an escape is it JSON
        text = json.dumps(data, indent=1)
    return text + "\n"


def write_atomically(place: Path, text: str) -> None:
    """Write ``text`` so that ``place`` holds the old or the new, never a part, also after SIGKILL."""
    handle, beside = tempfile.mkstemp(dir=place.parent, prefix=f".{place.name}.")
    try:
        with os.fdopen(handle, "w", encoding="utf-8", errors="backslashreplace") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        os.chmod(beside, 0o644)  # mkstemp keeps it from others; a report is to be shown around
        os.replace(beside, place)
    except BaseException:
        Path(beside).unlink(missing_ok=True)
        raise


_FIX: Final = "Name a folder that `pillarbox lab run` of this release made."


def _read(place: Path) -> dict[str, Any]:
    try:
        data = from_text(place.read_text(encoding="utf-8"))
    except FileNotFoundError as error:
        raise ConfigError(f"{place.parent} holds no run of the lab: there is no {place.name}.", fix=_FIX) from error
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(f"{place} cannot be read: {error}.", fix=_FIX) from error
    if not isinstance(data, dict) or not isinstance(data.get("format"), int) or data["format"] > FORMAT:
        raise ConfigError(f"{place} was not written by this release's lab.", fix=_FIX)
    return data


def _unusable(folder: Path, error: OSError) -> ConfigError:
    return ConfigError(f"--out {folder} cannot be used: {error.strerror}.", fix="Name a folder that can be written.")
