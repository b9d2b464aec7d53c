"""Count the rows that a PostgreSQL query plan reads."""

import json
from collections.abc import Iterator
from typing import Any


def rows_in_plan(plan: Any) -> int:
    """Return the number of rows read by the scans in the output of EXPLAIN (ANALYZE, FORMAT JSON)."""
    top = (json.loads(plan) if isinstance(plan, str) else plan)[0]["Plan"]

    def scans(node: dict[str, Any]) -> Iterator[int]:
        # Function and CTE scans read only the statement's array parameters.
        if node["Node Type"] in {"Seq Scan", "Index Scan", "Index Only Scan", "Tid Scan", "Bitmap Heap Scan"}:
            removed = node.get("Rows Removed by Filter", 0) + node.get("Rows Removed by Index Recheck", 0)
            yield round((node["Actual Rows"] + removed) * node["Actual Loops"])
        for child in node.get("Plans", []):
            yield from scans(child)

    return sum(scans(top))
