"""Avro's schema resolution: match the types that a value was written with to the types of its reader."""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final, NamedTuple

from pillarbox.schemas.avro_types import NO_DEFAULT, AvroType, Field, parse_default

_PROMOTIONS: Final = {
    "int": ("long", "float", "double"),
    "long": ("float", "double"),
    "float": ("double",),
    "string": ("bytes",),
    "bytes": ("string",),
}


@lru_cache(maxsize=4_096)
def match_branch(writer: AvroType, position: int, reader: AvroType) -> int:
    """Return the position of the reader's branch that reads one of the writer's branches, or raise ValueError.

    A type that is not a union counts as a union with one branch.
    """
    written = writer.branches[position]
    written_names = {branch.name for branch in writer.branches if branch.name}
    matches = [
        (candidate.kind != written.kind, candidate.name != written.name, index)
        for index, candidate in enumerate(reader.branches)
        # If the writer has both `deposits.Booked` and `withdrawals.Booked`, one must not be read as the other.
        if _can_read(written, candidate) and (candidate.name == written.name or candidate.name not in written_names)
    ]
    if not matches:
        raise ValueError(f"the type {written} cannot be read as {reader}")
    return min(matches)[-1]


def _can_read(writer: AvroType, reader: AvroType) -> bool:
    if writer.logical_name and reader.logical_name:
        # Another unit or scale is converted. Another meaning, such as a date and a timestamp, cannot be.
        if _get_meaning(writer) != _get_meaning(reader):
            return False
    elif writer.logical_name and writer.kind == "bytes" and reader.kind == "string":
        return False
    if writer.kind != reader.kind:
        return reader.kind in _PROMOTIONS.get(writer.kind, ())
    if writer.kind == "fixed" and writer.attributes["size"] != reader.attributes["size"]:
        return False
    return not writer.name or reader.has_short_name(writer.name)


def _get_meaning(avro: AvroType) -> object:
    return (avro.logical.cls, avro.logical.epoch) if avro.logical else avro.logical_name


class RecordPlan(NamedTuple):
    """Each of the writer's fields with the reader's field (None to skip it), and the datums of the missing fields."""

    fields: tuple[tuple[Field, Field | None], ...]
    defaults: dict[str, Any]


@lru_cache(maxsize=4_096)
def match_fields(writer: AvroType, reader: AvroType) -> RecordPlan:
    """Match the fields of two records by name, or else by alias. Raise ValueError if a field gets no value."""
    written_names = {item.name for item in writer.fields}
    targets = {item.name: item for item in reader.fields if item.name in written_names}
    defaults = {}
    for item in reader.fields:
        if item.name in written_names:
            continue
        if alias := next((alias for alias in item.aliases if alias in written_names and alias not in targets), None):
            targets[alias] = item
        elif item.default is NO_DEFAULT:
            raise ValueError(f"the field {item.name!r} of {reader} is missing, and has no default")
        else:
            defaults[item.name] = parse_default(item.type, item.default)
    return RecordPlan(tuple((item, targets.get(item.name)) for item in writer.fields), defaults)


def check_resolution(writer: AvroType, reader: AvroType, seen: set[tuple[AvroType, AvroType]]) -> None:
    """Raise ValueError if the reader cannot read the writer's values.

    A reader may lack some branches of a union. Only the values that use such a branch fail, when they are read.
    """
    if (writer, reader) in seen:
        return
    seen.add((writer, reader))
    errors = []
    for position, written in enumerate(writer.branches):
        try:
            target = reader.branches[match_branch(writer, position, reader)]
        except ValueError as error:
            errors.append(error)
            continue
        if written.kind == "record":
            for written_field, target_field in match_fields(written, target).fields:
                if target_field is not None:
                    check_resolution(written_field.type, target_field.type, seen)
        elif written.children:
            check_resolution(written.children[0], target.children[0], seen)
    if errors and len(errors) == len(writer.branches):
        raise errors[0]
