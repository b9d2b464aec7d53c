"""Avro's schema resolution: match the types that a value was written with to the types of its reader.

A reader gets the value that was written, or an error. Avro's specification also allows conversions that change a value
or guess its meaning, so these rules differ from it:

* Both types must have the same meaning. A plain number is not a timestamp, and text or plain bytes are not a decimal.
* If a name or an alias matches several types or fields equally well, none of them is chosen.
* The writer's aliases apply too. Otherwise an older reader would replace a renamed field with its default.
"""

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
    matches = [candidate for candidate in reader.branches if _can_read(written, candidate)]
    if written.name:
        matches = _match_name(written, writer, matches)
        if len(matches) > 1:
            raise ValueError(f"the type {written} matches both {matches[0]} and {matches[1]}")
    if not matches:
        raise ValueError(f"the type {written} cannot be read as {reader}")
    return reader.branches.index(min(matches, key=lambda candidate: candidate.kind != written.kind))


def _can_read(writer: AvroType, reader: AvroType) -> bool:
    if _get_meaning(writer) != _get_meaning(reader):
        return False
    if writer.kind != reader.kind:
        return reader.kind in _PROMOTIONS.get(writer.kind, ())
    return writer.kind != "fixed" or writer.attributes["size"] == reader.attributes["size"]


def _get_meaning(avro: AvroType) -> object:
    """Return the same value for types that differ at most in a unit or a scale that the decoder converts."""
    if avro.logical:
        return avro.logical.cls, avro.logical.epoch
    return None if avro.kind in ("string", "record", "enum") else avro.logical_name


def _match_name(written: AvroType, writer: AvroType, candidates: list[AvroType]) -> list[AvroType]:
    """Return the candidates with the same full name, or else with an alias, or else in another namespace."""
    if same_name := [candidate for candidate in candidates if candidate.name == written.name]:
        return same_name
    if renamed := [item for item in candidates if written.name in item.aliases or item.name in written.aliases]:
        return renamed
    # If the writer has both `deposits.Booked` and `withdrawals.Booked`, the namespace cannot be ignored.
    return [
        candidate
        for candidate in candidates
        if [branch for branch in writer.branches if candidate.has_short_name(branch.name)] == [written]
    ]


class RecordPlan(NamedTuple):
    """Each of the writer's fields with the reader's field (None to skip it), and the datums of the missing fields."""

    fields: tuple[tuple[Field, Field | None], ...]
    defaults: dict[str, Any]


@lru_cache(maxsize=4_096)
def match_fields(writer: AvroType, reader: AvroType) -> RecordPlan:
    """Match the fields of two records by name, or else by alias.

    Raise ValueError if a field gets no value, or if the aliases are ambiguous.
    """
    written_names = {item.name for item in writer.fields}
    targets = {item.name: item for item in reader.fields if item.name in written_names}
    defaults = {}
    for item in reader.fields:
        if item.name in written_names:
            continue
        sources = [other.name for other in writer.fields if other.name in item.aliases or item.name in other.aliases]
        if len(sources) > 1 or not targets.keys().isdisjoint(sources):
            raise ValueError(f"the aliases for the field {item.name!r} of {reader} are ambiguous")
        if sources:
            targets[sources[0]] = item
        elif item.default is NO_DEFAULT:
            raise ValueError(f"the field {item.name!r} of {reader} is missing, and has no default")
        else:
            defaults[item.name] = parse_default(item.type, item.default)
    for item in writer.fields:
        # The writer has renamed a field, and has given the old name to a new field.
        if item.name not in targets and not targets.keys().isdisjoint(item.aliases):
            raise ValueError(f"the aliases for the field {item.name!r} of {writer} are ambiguous")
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
