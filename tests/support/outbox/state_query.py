"""The reference's query for the state of an event."""

import re

from tests.support.paths import ROOT

(STATE_QUERY,) = re.findall(r"```sql\n(.*?);\n```", (ROOT / "docs/reference/tables.md").read_text("utf-8"), re.S)
DELIVERIES = STATE_QUERY.removeprefix("SELECT * FROM ").partition("\nWHERE ")[0]
"""The query's subquery, which has one row for each delivery."""
