"""Whoever adds a column to an event must decide whether `pillarbox erase` empties it."""

import pytest
from sqlalchemy import Table

from pillarbox.db.schema import outbox_archive, outbox_event
from pillarbox.ops.repair.sql.erase import EMPTY_EVENT

WITHOUT_PERSONAL_DATA = {
    "id",
    "event_type",
    "schema_version",
    "aggregate_type",
    "destination",
    "occurred_at",
    "recorded_at",
    "archived_at",
}

KEPT_IDENTIFIERS = {"event_id", "aggregate_id", "event_key", "routing_key", "more_destinations"}
"""An application could put personal data in these IDs and keys. docs/reference/retention.md says that they remain."""


@pytest.mark.parametrize("table", [outbox_event, outbox_archive], ids=lambda table: table.name)
def test_each_column_of_an_event_is_erased_or_declared_free_of_personal_data(table: Table) -> None:
    undecided = set(table.columns.keys()) - EMPTY_EVENT.keys() - WITHOUT_PERSONAL_DATA - KEPT_IDENTIFIERS

    assert not undecided, f"Add {sorted(undecided)} to EMPTY_EVENT in erase.py, or to WITHOUT_PERSONAL_DATA here."
