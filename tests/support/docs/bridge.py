"""Loads the code of the guide to migrating from a hand-written outbox."""

import runpy
import sys
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from tests.support.docs.guides import write_files


def write_guide(folder: Path, replacements: dict[str, str] | None = None) -> None:
    """Write the guide's files, with the changes that a reader makes, such as the topic's name."""
    write_files("migrate-from-own-outbox", folder)
    for path in folder.glob("*.py"):
        code = path.read_text()
        for old, new in (replacements or {}).items():
            code = code.replace(old, new)
        path.write_text(code)


def load_file(path: Path) -> dict[str, Any]:
    """Run one of the files, and return its variables. The files that it imports are not cached for other tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(path.parent)
        try:
            return runpy.run_path(str(path))
        finally:
            for name in ("bridge", "envelope", "legacy"):
                sys.modules.pop(name, None)


def create_old_row(event_type: str | None, key: str | None, payload: object) -> dict[str, object]:
    return {
        "event_id": str(uuid4()),
        "event_type": event_type,
        "aggregate_id": key,
        "payload": payload,
        "status": "PENDING",
    }
