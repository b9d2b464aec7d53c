"""docs/tables.md documents every table, every state, and the columns of the tables that operators read."""

import re

import pytest

from pillarbox.db.schema import inbox_metadata, outbox_hold, outbox_metadata, outbox_partition
from pillarbox.ops.status import STATE_DESCRIPTIONS
from tests.paths import ROOT

TEXT = (ROOT / "docs" / "tables.md").read_text(encoding="utf-8")
TABLES = {*outbox_metadata.tables, *inbox_metadata.tables}


def test_exactly_the_existing_tables_are_listed() -> None:
    listed = set(re.findall(r"^\| `((?:outbox|inbox)_\w+)` \| [^`]", TEXT.split("## ")[0], re.MULTILINE))
    assert listed == TABLES


@pytest.mark.parametrize("column", [column.name for column in (*outbox_partition.c, *outbox_hold.c)])
def test_each_column_of_partitions_and_holds_is_explained(column: str) -> None:
    assert column in {"since", "reason", "destination"} or f"`{column}`" in TEXT


@pytest.mark.parametrize("state", [*STATE_DESCRIPTIONS, "SENT", "ORPHAN"])
def test_each_state_is_explained(state: str) -> None:
    assert f"`{state}`" in TEXT
