"""docs/configuration.md has a table row for every setting, with the correct names and default."""

import re

import pytest

from pillarbox.config import FLAGS, Config, environment_variable, setting_keys
from tests.paths import ROOT

TEXT = (ROOT / "docs" / "configuration.md").read_text(encoding="utf-8")
ROWS = {cells[0].strip("`"): cells for cells in (
    [cell.strip() for cell in line.strip("|").split("|")] for line in TEXT.splitlines() if line.startswith("| `")
)}  # fmt: skip


@pytest.mark.parametrize("key", setting_keys())
def test_every_setting_has_a_row_with_its_names_and_default(key: str) -> None:
    _, environment, option, default, meaning = ROWS[key]
    assert environment == f"`{environment_variable(key)}`"
    assert option.strip("`") == FLAGS.get(key, "")
    assert meaning
    value: object = Config()
    for part in key.split("."):
        value = getattr(value, part)
    if value is not None:
        assert default == (str(value).lower() if isinstance(value, bool) else re.sub(r"\.0$", "", str(value)))


def test_no_row_describes_a_removed_setting() -> None:
    assert set(ROWS) == set(setting_keys())
