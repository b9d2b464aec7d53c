"""A reader with another schema gets the value that was written, or an error. fastavro writes the values."""

import io
import json
from datetime import UTC, date, datetime, time
from decimal import Decimal
from itertools import permutations, product
from typing import Any, NamedTuple
from uuid import UUID

import fastavro
import pytest

from pillarbox.consumer.handling.decoding import decode_payload
from pillarbox.errors import DeserializationError
from pillarbox.schemas.avro import AvroSchema, _remove_branches
from pillarbox.schemas.avro_binary import read_datum
from tests.schemas import record
from tests.unit.schemas.test_avro import declare, logical, money
from tests.unit.schemas.test_codecs import encode

ERROR = object()
FIXED = {"type": "fixed", "name": "Value", "size": 16}
MILLIS, MICROS = datetime(2026, 3, 1, 1, 2, 3, 4_000, UTC), datetime(1971, 3, 1, 1, 2, 3, 4_005, UTC)


class Type(NamedTuple):
    schema: Any
    values: list[Any]
    readers: tuple[str, ...] = ()  # The other types that can read it.


TYPES = {
    "null": Type("null", [None]),
    "boolean": Type("boolean", [True]),
    "int": Type("int", [-1, 2**24 + 1, 2**30], ("long", "float", "double")),
    "long": Type("long", [1_250, 2**53 + 1, -(2**63)], ("float", "double")),
    "float": Type("float", [12.5], ("double",)),
    "double": Type("double", [0.1]),
    "string": Type("string", ["12.50", "é"], ("bytes", "uuid")),
    "bytes": Type("bytes", [b"12.50", b"\xff"], ("string", "uuid")),
    "uuid": Type(logical("uuid", "string"), [str(UUID(int=1))], ("string", "bytes")),
    "fixed": Type(FIXED, [b"1" * 16]),
    "short fixed": Type({**FIXED, "size": 12}, [b"1" * 12]),
    "duration": Type({**FIXED, "size": 12, "logicalType": "duration"}, [b"1" * 12]),
    "fixed uuid": Type({**FIXED, "logicalType": "uuid"}, [UUID(int=1)]),
    "enum": Type({"type": "enum", "name": "Value", "symbols": ["A", "B"]}, ["B"], ("reordered enum",)),
    "reordered enum": Type({"type": "enum", "name": "Value", "symbols": ["B", "A"]}, ["B"], ("enum",)),
    "record": Type(record("Value", a="long"), [{"a": 1}]),
    "map": Type({"type": "map", "values": "long"}, [{"a": 1}]),
    "array": Type({"type": "array", "items": "long"}, [[1]]),
    "decimal 2": Type(money(2), [Decimal("-12.50")], ("decimal 4",)),
    "decimal 4": Type(money(4), [Decimal("0.0049")], ("decimal 2",)),
    "fixed decimal 2": Type(money(2) | FIXED, [Decimal("-12.50")], ("fixed decimal 4",)),
    "fixed decimal 4": Type(money(4) | FIXED, [Decimal("0.0049")], ("fixed decimal 2",)),
    "big-decimal": Type(logical("big-decimal", "bytes"), [b"\2\1\4"]),
    "date": Type(logical("date", "int"), [date(1969, 1, 1)]),
    "time ms": Type(logical("time-millis", "int"), [time(1, 2, 3, 4_000)], ("time us",)),
    "time us": Type(logical("time-micros"), [time(1, 2, 3, 4_005)]),
    "timestamp ms": Type(logical("timestamp-millis"), [MILLIS], ("timestamp us",)),
    "timestamp us": Type(logical("timestamp-micros"), [MICROS], ("timestamp ms",)),
    "timestamp ns": Type(logical("timestamp-nanos"), [10**9]),
    "local ms": Type(logical("local-timestamp-millis"), [MILLIS.replace(tzinfo=None)], ("local us",)),
    "local us": Type(logical("local-timestamp-micros"), [MICROS.replace(tzinfo=None)], ("local ms",)),
    "local ns": Type(logical("local-timestamp-nanos"), [10**9]),
    "custom": Type(logical("cents"), [1_250]),
}


def resolve(writer: Any, value: Any, reader: Any) -> Any:
    fastavro.schemaless_writer(body := io.BytesIO(), writer, value)
    roots = [AvroSchema(json.dumps(schema)).root for schema in (writer, reader)]
    try:
        return read_datum(body.getvalue(), *roots)
    except ValueError:
        return ERROR


def get_expected(writer: str, value: Any, reader: str) -> Any:
    if writer == reader:
        return value
    if reader not in TYPES[writer].readers or value in (2**53 + 1, b"\xff"):
        return ERROR
    if reader == "bytes":
        return value.encode()
    return value.decode() if writer == "bytes" else value


@pytest.mark.parametrize("writer", TYPES)
def test_every_pair_of_types_gives_the_written_value_or_an_error(writer: str) -> None:
    def nest(schema: Any) -> Any:
        return record(field={"type": "map", "values": {"type": "array", "items": schema}})

    for reader, value in product(TYPES, TYPES[writer].values):
        old, new, expected = TYPES[writer].schema, TYPES[reader].schema, get_expected(writer, value, reader)
        written = value.bytes if isinstance(value, UUID) else value
        for old_form, new_form in product([old, [record("Other", b="int"), old]], [new, [record("Another"), new]]):
            assert _remove_branches(resolve(old_form, written, new_form)) == expected, reader
            nested = _remove_branches(resolve(nest(old_form), {"field": {"key": [written]}}, nest(new_form)))
            assert nested == (ERROR if expected is ERROR else {"field": {"key": [expected]}}), reader


def test_schemas_with_the_same_fingerprint_are_told_apart_without_a_registry() -> None:
    classes = {name: declare(item.schema, Any) for name, item in TYPES.items()}
    for writer, reader in permutations(TYPES, 2):
        if {writer, reader} != {"string", "uuid"}:
            with pytest.raises(DeserializationError):
                decode_payload(encode(classes[writer](TYPES[writer].values[0])), classes[reader])


def named(names: str) -> dict[str, Any]:
    """Convert "new old" to the name "new" with the alias "old"."""
    name, *aliases = names.split()
    return {"name": name, "aliases": aliases}


@pytest.mark.parametrize(
    "kind",
    [({"type": "record", "fields": []}, {}), ({"type": "enum", "symbols": ["A"]}, "A"), (FIXED, b"1" * 16)],
    ids=["record", "enum", "fixed"],
)
@pytest.mark.parametrize(
    ("writers", "readers", "is_read"),
    [
        (["a.Old"], ["a.New Old", "a.Other"], True),
        (["a.New Old"], ["a.Old", "a.Other"], True),
        (["a.Old"], ["a.Old", "a.New Old"], True),
        (["a.Old"], ["b.New a.Old", "b.Old"], True),
        (["Old"], ["b.New .Old", "b.Old"], True),
        (["a.Old", "a.New"], ["a.New Old"], True),
        (["a.Old"], ["b.Old"], True),
        (["a.Old"], ["a.New"], False),
        (["a.Old"], ["b.Old", "c.Old"], False),
        (["a.Old"], ["a.New Old", "a.Other Old"], False),
        (["a.Old", "b.Old"], ["c.Old"], False),
        (["a.Old", "b.Old"], ["b.New Old"], False),
    ],
)
def test_names_and_aliases_select_one_type_in_any_order(
    kind: tuple[Any, Any], writers: list[str], readers: list[str], is_read: bool
) -> None:
    """The first writer's value must reach the first reader, or none."""
    schema, value = kind
    for old, new in product(permutations(writers), permutations(readers)):
        writer, reader = ([schema | named(names) for names in union] for union in (old, new))
        result = resolve(writer, (named(writers[0])["name"], value), reader)
        assert result == ((new.index(readers[0]), value) if is_read else ERROR)


@pytest.mark.parametrize(
    ("writers", "readers", "expected"),
    [
        (["old"], ["new old"], {"new": "old"}),
        (["new old"], ["old"], {"old": "new"}),
        (["new old", "old"], ["new old", "old"], {"new": "new", "old": "old"}),
        (["old"], ["new old", "old"], ERROR),
        (["new old", "old"], ["old"], ERROR),
        (["old"], ["new old", "other old"], ERROR),
        (["old", "older"], ["new old older"], ERROR),
    ],
)
def test_a_renamed_field_never_gets_its_default_or_the_value_of_another_field(
    writers: list[str], readers: list[str], expected: Any
) -> None:
    for versions in product(permutations(writers), permutations(readers)):
        writer, reader = (
            {**record(), "fields": [{"type": "string", "default": "", **named(names)} for names in fields]}
            for fields in versions
        )
        assert resolve(writer, {item["name"]: item["name"] for item in writer["fields"]}, reader) == expected
