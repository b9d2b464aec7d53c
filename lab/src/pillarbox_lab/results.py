"""Store a lab run in a folder: `run.json`, and one file per cell, such as `cells/W1-S1.json`.

A *cell* is one test: a strategy such as S1 with a fault in a failure window such as W1. Its file is written as soon as
it finishes. All writes are atomic, so even a killed run can be read.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from pillarbox.errors import ConfigError
from pillarbox.support.text.i18n import TranslatableText, gettext, ngettext
from pillarbox_lab.model import CellResult, NotVisible, Run, RunFacts

FORMAT_VERSION: Final = 1
"""The version of the file format. Readers reject newer versions. Adding a field does not require a new version."""

_RUN_FILE: Final = "run.json"
_CELLS_FOLDER: Final = "cells"
_WRONG_FOLDER_FIX: Final = "Specify a folder that `pillarbox lab run` created with this release."


def create_folder(folder: Path) -> None:
    """Create the output folder if it does not exist. Raises ConfigError (PB-001) if that fails."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise _unusable_folder_error(folder, error) from error


def check_folder(folder: Path) -> None:
    """Raise ConfigError (PB-001) unless the folder is missing, is empty or contains an earlier run."""
    try:
        if not folder.exists() or not any(folder.iterdir()) or _contains_lab_results(folder):
            return
    except OSError as error:
        raise _unusable_folder_error(folder, error) from error

    raise ConfigError(
        f"--out {folder} is not empty and does not contain a lab run.",
        fix="Specify a new folder, or one that an earlier `pillarbox lab run` created.",
    )


def prepare_folder(folder: Path) -> None:
    """Check and create the output folder, and delete the cells of an earlier run. Raises ConfigError (PB-001)."""
    check_folder(folder)
    try:
        (folder / _CELLS_FOLDER).mkdir(parents=True, exist_ok=True)
        for path in (folder / _CELLS_FOLDER).glob("*.json"):
            path.unlink()
    except OSError as error:
        raise _unusable_folder_error(folder, error) from error


def _contains_lab_results(folder: Path) -> bool:
    """Return whether the lab wrote this folder, so that the files in `cells` are safe to delete."""
    # Other programs also write a `run.json`, so check its content. `pillarbox lab kafka` writes only `kafka.json`.
    run = _try_read_json(folder / _RUN_FILE)
    experiments = _try_read_json(folder / "kafka.json")
    if run is not None:
        return isinstance(run, dict) and isinstance(run.get("facts"), dict) and run["facts"].get("is") == "RunFacts"
    return isinstance(experiments, list) and not (folder / _CELLS_FOLDER).exists()


def _try_read_json(path: Path) -> object:
    try:
        return json.loads(path.read_bytes())
    except (FileNotFoundError, ValueError, RecursionError):
        return None


def _unusable_folder_error(folder: Path, error: OSError) -> ConfigError:
    return ConfigError(f"--out {folder} cannot be used: {error.strerror}.", fix="Specify a writable folder.")


def save_cell(folder: Path, cell: CellResult) -> None:
    """Write a cell's file.

    Texts are stored in English. For a text with placeholders, the file also stores its gettext message ID and its
    arguments, under the key `messages`, so that a report can translate the text later.
    """
    messages: dict[str, object] = {}

    def encode(value: object) -> str:
        if isinstance(value, TranslatableText) and value.arguments:
            messages[str(value)] = _encode_message(value)
        return str(value)

    data = msgspec.to_builtins(cell, str_keys=True, order="deterministic", enc_hook=encode)
    text = dump_json({"format": FORMAT_VERSION, "cell": data, "messages": messages})
    path = folder / _CELLS_FOLDER / f"{cell.key}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    if not path.is_file() or path.read_text(encoding="utf-8") != text:
        write_atomically(path, text)


def save_run(folder: Path, run: Run) -> None:
    """Write `run.json` and all cells.

    Call this function at the start of a run as well as at the end, because `load_run` needs `run.json` to read the
    cells of a killed run.
    """
    folder.mkdir(parents=True, exist_ok=True)
    for cell in run.cells:
        save_cell(folder, cell)
    order = [str(cell.key) for cell in run.cells]
    index = {"format": FORMAT_VERSION, "complete": run.complete, "facts": to_json(run.facts), "cells": order}
    write_atomically(folder / _RUN_FILE, dump_json(index | {"summary": _summarize(run)}))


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
    """Read the run in `folder`. The cells are in the order of `run.json`, followed by those that it does not list.

    Raises:
        ConfigError: The folder contains no run, or this release cannot read one of its files (PB-001).
    """
    index = _read_file(folder / _RUN_FILE)
    order = {name: position for position, name in enumerate(index.get("cells", ()))}
    paths = sorted(
        (folder / _CELLS_FOLDER).glob("*.json"), key=lambda path: (order.get(path.stem, len(order)), path.stem)
    )
    try:
        facts = msgspec.convert(index["facts"], RunFacts)
        return Run(facts, tuple(map(_load_cell, paths)), complete=index["complete"] is True)
    except (LookupError, TypeError, AttributeError, ValueError, msgspec.ValidationError) as error:
        raise ConfigError(f"The run in {folder} cannot be read: {error}.", fix=_WRONG_FOLDER_FIX) from error


def _load_cell(path: Path) -> CellResult:
    data = _read_file(path)
    messages = {text: _decode_message(message) for text, message in data.get("messages", {}).items()}
    return msgspec.convert(_restore_messages(data["cell"], messages), CellResult)


def _read_file(path: Path) -> dict[str, Any]:
    try:
        data = load_json(path.read_text(encoding="utf-8"))
    except FileNotFoundError as error:
        message = f"{path.parent} does not contain a lab run: {path.name} is missing."
        raise ConfigError(message, fix=_WRONG_FOLDER_FIX) from error
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(f"{path} cannot be read: {error}.", fix=_WRONG_FOLDER_FIX) from error

    if not isinstance(data, dict) or not isinstance(data.get("format"), int) or data["format"] > FORMAT_VERSION:
        raise ConfigError(f"{path} was not written by this release of the lab.", fix=_WRONG_FOLDER_FIX)

    return data


def _encode_message(text: TranslatableText) -> dict[str, Any]:
    arguments = {
        name: _encode_message(value) if isinstance(value, TranslatableText) else to_json(value)
        for name, value in text.arguments.items()
    }
    return {"id": text.message_id, "plural_id": text.plural_id, "arguments": arguments}


def _decode_message(data: Mapping[str, Any]) -> TranslatableText:
    message_id = data["id"]
    plural_id = data["plural_id"]
    arguments = {
        name: _decode_message(value) if isinstance(value, dict) else value for name, value in data["arguments"].items()
    }
    if plural_id is None:
        return gettext(message_id, **arguments)
    return ngettext(message_id, plural_id, data["arguments"]["n"], **arguments)


def _restore_messages(data: Any, messages: Mapping[str, TranslatableText]) -> Any:
    """Replace the English sentences in JSON data with their translatable equivalents."""
    if isinstance(data, dict):
        return {key: _restore_messages(value, messages) for key, value in data.items()}
    if isinstance(data, list):
        return [_restore_messages(value, messages) for value in data]
    return messages.get(data, data) if isinstance(data, str) else data


def to_json(value: object) -> Any:
    """Convert a model object to dictionaries and lists. Sets become sorted lists.

    A value of an unknown type becomes a string, because an unusual server setting should not abort a run.

    >>> to_json(NotVisible("a file"))
    {'is': 'NotVisible', 'why': 'a file'}
    """
    return msgspec.to_builtins(value, str_keys=True, order="deterministic", enc_hook=str)


def dump_json(data: object) -> str:
    """Serialize data as indented JSON, keeping non-ASCII characters readable if possible."""
    text = json.dumps(data, ensure_ascii=False, indent=1)
    try:
        text.encode("utf-8")
    except UnicodeEncodeError:  # an error message contains a lone surrogate, which must be escaped
        text = json.dumps(data, indent=1)
    return text + "\n"


def load_json(text: str) -> Any:
    """Parse the output of `dump_json`, and convert serialized `NotVisible` placeholders back to objects."""
    return json.loads(text, object_hook=_restore_not_visible)


def _restore_not_visible(data: dict[str, Any]) -> Any:
    if data.get("is") == "NotVisible" and data.keys() == {"is", "why"}:
        return NotVisible(data["why"])
    return data


def write_atomically(path: Path, text: str) -> None:
    """Replace a file's content. Even after SIGKILL, the file contains either all of the old or all of the new text."""
    descriptor, temporary_path = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8", errors="backslashreplace") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())

        os.chmod(temporary_path, 0o644)  # mkstemp creates a private file, but reports are meant to be shared
        os.replace(temporary_path, path)
    except BaseException:
        Path(temporary_path).unlink(missing_ok=True)
        raise
