"""Every use of Alembic's internals. Its public filters can be set only in the application's ``env.py``."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from pillarbox.process.dependencies import private_api


@private_api("Alembic", "keep autogenerate from reporting Pillarbox's tables as removed")
def exclude_from_comparison(context: Any, table_names: Collection[str]) -> None:
    run_filters = context.run_object_filters

    def include(item: Any, name: Any, kind: Any, *others: Any) -> bool:
        return not (kind == "table" and name in table_names) and run_filters(item, name, kind, *others)

    context.run_object_filters = include
