"""The tables, from `db/schema.py`. The comments in that file describe the tables and columns."""

import ast
import inspect
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from sqlalchemy import Column, Table, UniqueConstraint, make_url

from docs_build.reference.descriptions import comment, require
from docs_build.reference.markdown import code_list, prose, table
from pillarbox.db import schema
from pillarbox.db.migrations.scripts import REVISION_TABLES

POSTGRESQL = make_url("postgresql://").get_dialect()()

GROUPS = {
    "Publishing events": "pillarbox_event pillarbox_ready pillarbox_receipt",
    "Scheduled and failed events": "pillarbox_parked pillarbox_hold",
    "Coordination of relays": "pillarbox_partition pillarbox_relay pillarbox_meta pillarbox_state",
    "Skipping duplicates": "pillarbox_inbox_event pillarbox_inbox_pruning",
    "Failed events of consumers": "pillarbox_inbox_parked pillarbox_inbox_hold pillarbox_inbox_erasure",
    "Coordination of consumers": (
        "pillarbox_inbox_consumer pillarbox_inbox_lease pillarbox_inbox_subscription pillarbox_inbox_event_type"
    ),
    "Monitoring": "pillarbox_stats pillarbox_attempt pillarbox_incident",
    "Audit logs": "pillarbox_audit pillarbox_repair pillarbox_inbox_audit pillarbox_inbox_repair",
    "Only for published rows": "pillarbox_publication pillarbox_marker pillarbox_ledger",
    "Only for external effects": "pillarbox_inbox_effect",
    "Only for the database broker": (
        "pillarbox_broker_partition pillarbox_broker_message pillarbox_broker_offset pillarbox_broker_member"
    ),
    "Only for the archive, created on first use": "pillarbox_archive pillarbox_archive_delivery",
}


def generate() -> Iterator[str]:
    yield "## Tables by purpose"
    links = {purpose: ", ".join(f"[`{name}`](#{name})" for name in names.split()) for purpose, names in GROUPS.items()}
    yield table(("Purpose", "Tables"), [*links.items(), ("Applied migrations", code_list(REVISION_TABLES.values()))])
    sections = _describe_tables()
    for names in GROUPS.values():
        for name in names.split():
            yield from sections[name]


def _describe_tables() -> dict[str, list[str]]:
    comments = _read_comments()
    sections = {}
    latest: dict[str, str] = {}  # A column without a comment means the same as the last column of that name.
    descriptions: dict[str, dict[str, str]] = defaultdict(dict)
    for metadata in (schema.outbox_metadata, schema.inbox_metadata, schema.archive_metadata):
        if metadata is schema.archive_metadata:  # Its columns are copies from these tables.
            for original in ("pillarbox_parked", "pillarbox_receipt", "pillarbox_event"):
                latest |= descriptions[original]

        for name, definition in metadata.tables.items():
            rows = []
            for column in definition.columns:
                key = f"{name}.{column.name}"
                latest[column.name] = require(comments.get(key) or latest.get(column.name), key)
                descriptions[name][column.name] = latest[column.name]
                rows.append((f"`{column.name}`", _describe_type(column), prose(latest[column.name])))
            sections[name] = [
                f"## {name}",
                prose(require(comments.get(name), name)),
                table(("Column", "Type", "Description"), rows),
                "\n".join(_list_indexes(definition)),
            ]
    return sections


def _describe_type(column: Column[Any]) -> str:
    name = column.type.compile(POSTGRESQL).partition(" ")[0].lower().replace("timestamp(6)", "timestamptz")
    return f"{name}, nullable" if column.nullable else name


def _list_indexes(definition: Table) -> Iterator[str]:
    yield f"- Primary key: {code_list(definition.primary_key.columns.keys())}"
    for constraint in sorted(definition.constraints, key=lambda constraint: str(constraint.name)):
        if isinstance(constraint, UniqueConstraint):
            yield f"- Unique constraint `{constraint.name}`: {code_list(constraint.columns.keys())}"
    for index in sorted(definition.indexes, key=lambda index: str(index.name)):
        yield f"- Index `{index.name}`: {code_list(index.columns.keys())}"


def _read_comments() -> dict[str, str]:
    """Return the comment of each table and column, by `table` or `table.column`."""
    source = inspect.getsource(schema)
    lines = source.splitlines()
    comments = {}
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Call(
                func=ast.Name(id="_table" | "_table_without_rowid"), args=[ast.Constant(value=str(name)), *items]
            ):
                comments[name] = comment(lines, node.lineno)
                for item in items:
                    match item:
                        case ast.Call(
                            func=ast.Name(id="Column" | "_copy_column"),
                            args=[ast.Constant(value=str(column)) | ast.Attribute(attr=column), *_],
                        ):
                            comments[f"{name}.{column}"] = comment(lines, item.lineno)
    return comments
