"""Locations in the checkout."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def python_path(*folders: str | Path) -> str:
    """Return a PYTHONPATH for a child process. It ends with ``support/children``, which makes Python start faster."""
    return os.pathsep.join(map(str, (*folders, ROOT / "tests" / "support" / "children")))
