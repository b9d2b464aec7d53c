"""Read the package metadata in `pyproject.toml`."""

import re
import tomllib

from tests.support.paths import ROOT

CORE, LAB = (tomllib.loads((folder / "pyproject.toml").read_text()) for folder in (ROOT, ROOT / "lab"))


def list_pythons(classifiers: list[str]) -> list[str]:
    return re.findall(r"Python :: (3\.\d+)", " ".join(classifiers))
