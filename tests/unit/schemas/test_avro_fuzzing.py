"""Compare the decoder with Apache Avro's Python implementation, on generated schemas and on damaged values.

That implementation lacks aliases and some logical types. tests/integration/schemas/test_avro_java.py covers them.
"""

import json
from collections.abc import Iterator
from io import BytesIO
from random import Random
from typing import Any

import avro.io
import avro.schema
import pytest

from pillarbox import AvroCodec
from pillarbox.schemas.avro import AvroSchema
from tests.avro_cases import Generator, describe
from tests.schemas import record
from tests.unit.schemas.test_codecs import HUGE


def read_with_apache(schema: avro.schema.Schema, value: bytes) -> Any:
    buffer = BytesIO(value)
    datum = avro.io.DatumReader(schema).read(avro.io.BinaryDecoder(buffer))
    assert buffer.tell() == len(value)
    return datum


def is_same(ours: Any, theirs: Any) -> bool:
    if isinstance(ours, dict):
        return ours.keys() == theirs.keys() and all(is_same(ours[key], theirs[key]) for key in ours)
    if isinstance(ours, list):
        return len(ours) == len(theirs) and all(map(is_same, ours, theirs))
    return ours == (pytest.approx(theirs, rel=2e-7, abs=1e-45, nan_ok=True) if isinstance(ours, float) else theirs)


def damage(value: bytes, random: Random) -> Iterator[bytes]:
    for _ in range(30):
        start = random.randint(0, len(value))
        insert = random.choice([b"", b"\0", b"\1", b"\2", b"\x80", HUGE, b"\xff" * 9 + b"\1", random.randbytes(1)])
        yield value[:start] + insert + value[start + random.choice([0, 1, 1, 1, 2, len(value)]) :]


MORE_SEEDS = [pytest.param(range(first, first + 700), marks=pytest.mark.long) for first in range(100, 5_000, 700)]


@pytest.mark.parametrize("seeds", [range(100), *MORE_SEEDS])
def test_a_damaged_value_is_rejected_or_read_as_apache_avro_reads_it(seeds: range) -> None:
    accepted = rejected = 0
    for seed in seeds:
        case = Generator(seed, logical_types=False).record()
        ours, theirs = AvroSchema(json.dumps(case.old)), avro.schema.parse(json.dumps(case.old))
        value = AvroCodec(case.old).encode(case.create())[10:]
        assert is_same(ours.to_plain(value), read_with_apache(theirs, value)), seed
        for damaged in damage(value, Random(seed)):
            try:
                plain = ours.to_plain(damaged)
            except ValueError:
                rejected += 1
            else:
                accepted += 1
                assert is_same(plain, read_with_apache(theirs, damaged)), (seed, damaged)
    assert min(accepted, rejected) > len(seeds)


def test_generated_values_keep_their_classes_and_can_be_read_by_a_later_version() -> None:
    for seed in range(100):
        case = Generator(seed).record()
        old, new, value = AvroCodec(case.old), AvroCodec(case.new, other_schemas=[case.old]), case.create()
        assert describe(old.decode(old.encode(value), case.old_class)) == describe(value), seed
        assert isinstance(new.decode(old.encode(value), case.new_class), case.new_class), seed


@pytest.mark.parametrize("name", ["union", "record", "array", "map", "enum", "fixed", "error", "request"])
def test_the_name_of_a_type_does_not_change_how_it_is_read(name: str) -> None:
    named = {"type": "fixed", "name": name, "size": 2}
    schema = {**record(first={"type": "array", "items": ["null", named]}, second=name), "namespace": ""}
    assert AvroSchema(json.dumps(schema)).to_plain(b"\0ab") == {"first": [], "second": b"ab"}
