"""Generate Avro schemas, each with a later version, and classes and values for them. This uses no Pillarbox code."""

import struct
from collections.abc import Callable
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import reduce
from operator import or_
from random import Random
from typing import Any
from uuid import UUID

import msgspec
import pydantic

START = datetime(1900, 1, 1, tzinfo=UTC)
PROMOTIONS = {
    "int": [("long", int), ("float", float), ("double", float)],
    "long": [("float", float), ("double", float)],
    "float": [("double", float)],
    "string": [("bytes", bytes)],
}
NO_DEFAULT = object()


@dataclass
class Case:
    """A type in its old and its new version. ``create`` returns an old value, and ``default`` is JSON data."""

    old: Any
    old_class: Any
    new: Any
    new_class: Any
    create: Callable[[], Any]
    default: Any = NO_DEFAULT


class Generator:
    """The same seed always gives the same cases."""

    def __init__(self, seed: int, *, logical_types: bool = True) -> None:
        self._random = Random(seed)
        self._logical_types = logical_types
        self._base = self._random.choice(["dataclass", "msgspec", "pydantic"])
        self._count = 0
        self._references: list[Case] = []

    def record(self, depth: int = 0, fields: list[Case] | None = None) -> Case:
        """The new version may rename the record, and may add, remove, rename and reorder fields."""
        random, name = self._random, self._name("Record")
        new_name = random.choice([name, name, f"{name}V2"])
        cases = fields or [self._any(depth + 1) for _ in range(random.randint(1, 4))]
        old = {f"f{index}": case for index, case in enumerate(cases)}
        new = [({"name": key, "type": case.new}, case) for key, case in old.items()]
        new = [
            ({**f, "name": f["name"] + "x", "aliases": [f["name"]]} if random.random() < 0.2 else f, c) for f, c in new
        ]
        if all(isinstance(case.new, str) for case in cases):  # Other fields may define types that are used later.
            new = random.sample(new, random.randint(1, len(new)))
        for index in range(random.randint(0, 2)):
            added = self._addition()
            new.append(({"name": f"added{index}", "type": added.new, "default": added.default}, added))
        old_class = self._class(name, {key: case.old_class for key, case in old.items()})
        namespace = {"type": "record", "namespace": random.choice(["shop", "shop.billing"])}
        defaults = {item["name"]: case.default for item, case in new if "default" not in item}
        return self._define(
            Case(
                {**namespace, "name": name, "fields": [{"name": key, "type": case.old} for key, case in old.items()]},
                old_class,
                {**namespace, "name": new_name, "aliases": [name], "fields": [item for item, _ in new]},
                self._class(new_name, {item["name"]: case.new_class for item, case in new}),
                lambda: old_class(**{key: case.create() for key, case in old.items()}),
                NO_DEFAULT if NO_DEFAULT in defaults.values() else defaults,
            )
        )

    def _addition(self) -> Case:
        """Return a type with a default. Only the new version has it, so nothing may refer to it."""
        references, self._references = self._references, []
        while (case := self._any(3)).default is NO_DEFAULT:
            self._references = []
        if self._random.random() < 0.2:
            case = self.record(3, [case])
        self._references = references
        return case

    def _any(self, depth: int) -> Case:
        kinds: list[Callable[[], Case]] = [self._primitive, self._primitive, self._enum, self._fixed]
        kinds += [self._logical] * 3 * self._logical_types
        if depth < 3:
            kinds += [lambda: self.record(depth), *[lambda: self._union(depth)] * 3]
        if depth < 4:
            kinds += [lambda: self._array(depth), lambda: self._map(depth)]
        if self._references:
            kinds += [lambda: self._random.choice(self._references)] * 2
        return self._random.choice(kinds)()

    def _primitive(self, kind: str | None = None) -> Case:
        random = self._random
        primitives: dict[str, tuple[Any, Callable[[], Any], Any]] = {
            "null": (type(None), lambda: None, None),
            "boolean": (bool, lambda: random.random() < 0.5, True),
            "int": (int, lambda: self._integer(31), -7),
            "long": (int, lambda: self._integer(53), 2**40 + 1),
            "float": (float, lambda: random.choice([52.52, -0.0, round(random.uniform(-99, 99), 3)]), 1.5),
            "double": (float, lambda: random.choice([float("inf"), random.gauss(0, 1e9)]), 0.1),
            "string": (str, self._text, "none"),
            "bytes": (bytes, lambda: random.randbytes(random.randint(0, 4)), "\xff\0"),
        }
        chosen = kind or random.choice(list(primitives))
        cls, create, default = primitives[chosen]
        new, new_class = (chosen, cls) if kind else random.choice([(chosen, cls), *PROMOTIONS.get(chosen, [])])
        if chosen == new == "long":
            create = lambda: self._integer(63)  # noqa: E731
        return Case(chosen, cls, new, new_class, create, default)

    def _logical(self) -> Case:
        random, scale = self._random, self._random.randint(0, 6)

        def moment(unit: int) -> datetime:
            return START + timedelta(microseconds=random.randrange(2**52 // unit) * unit)

        def decimal() -> Decimal:
            return Decimal(f"{self._integer(100)}E-{scale}")

        size = {"name": self._name("Fixed"), "size": 16}
        kind, name, more, cls, create, default = random.choice(
            [
                ("bytes", "decimal", {"precision": 38, "scale": scale}, Decimal, decimal, "\xfe2"),
                ("fixed", "decimal", {"precision": 38, "scale": scale, **size}, Decimal, decimal, "\0" * 15 + "2"),
                ("string", "uuid", {}, UUID, lambda: UUID(int=random.getrandbits(128)), str(UUID(int=1))),
                ("fixed", "uuid", size, UUID, lambda: UUID(int=random.getrandbits(128)), "\xff" * 16),
                ("int", "date", {}, date, lambda: moment(1).date(), -1),
                ("int", "time-millis", {}, time, lambda: moment(1_000).time(), 1),
                ("long", "time-micros", {}, time, lambda: moment(1).time(), 1),
                ("long", "timestamp-millis", {}, datetime, lambda: moment(1_000), -1),
                ("long", "timestamp-micros", {}, datetime, lambda: moment(1), 1),
                ("long", "local-timestamp-millis", {}, datetime, lambda: moment(1_000).replace(tzinfo=None), 1),
                ("long", "local-timestamp-micros", {}, datetime, lambda: moment(1).replace(tzinfo=None), -1),
            ]
        )
        schema = {"type": kind, "logicalType": name, **more}
        return Case(schema, cls, schema, cls, create, default)

    def _enum(self) -> Case:
        name, symbols = self._name("Enum"), self._random.sample("BCDA", 3)
        old_class, new_class = (Enum(name, {symbol: symbol for symbol in chosen}) for chosen in ("ABC", symbols))
        schema = {"type": "enum", "name": name, "namespace": "shop"}
        old, new = {**schema, "symbols": list("ABC")}, {**schema, "symbols": symbols, "default": symbols[1]}
        return self._define(
            Case(old, old_class, new, new_class, lambda: self._random.choice(list(old_class)), symbols[2])
        )

    def _fixed(self) -> Case:
        schema = {"type": "fixed", "name": self._name("Fixed"), "namespace": "shop", "size": 3}
        return self._define(Case(schema, bytes, schema, bytes, lambda: self._random.randbytes(3), "a\x80c"))

    def _array(self, depth: int) -> Case:
        item = self._any(depth + 1)
        return Case(
            {"type": "array", "items": item.old},
            list[item.old_class],
            {"type": "array", "items": item.new},
            list[item.new_class],
            lambda: [item.create() for _ in range(self._random.randint(0, 3))],
            [] if item.default is NO_DEFAULT else [item.default],
        )

    def _map(self, depth: int) -> Case:
        item = self._any(depth + 1)
        return Case(
            {"type": "map", "values": item.old},
            dict[str, item.old_class],
            {"type": "map", "values": item.new},
            dict[str, item.new_class],
            lambda: {self._text(): item.create() for _ in range(self._random.randint(0, 3))},
            {} if item.default is NO_DEFAULT else {"key": item.default},
        )

    def _union(self, depth: int) -> Case:
        """A union may have records with the same fields, and enums with the same symbols. Its order changes."""
        random = self._random
        branches = [
            self._primitive(kind) for kind in random.sample(["null", "boolean", "double"], random.randint(0, 2))
        ]
        fields = [self._primitive()]
        branches += [self.record(depth, fields) for _ in range(random.randint(0, 3))]
        branches += [self._enum() for _ in range(random.randint(0, 2))]
        if self._logical_types and random.random() < 0.5:
            branches.append(self._logical())
        else:
            branches += [self._primitive("long"), self._primitive("string")]
        references, self._references = self._references, []  # The order of definitions and references must not change.
        branches += [random.choice([self._array, self._map])(depth) for _ in range(random.randint(0, 1))]
        self._references += references
        old, new = random.sample(branches, len(branches)), random.sample(branches, len(branches))
        return Case(
            [case.old for case in old],
            reduce(or_, [case.old_class for case in old]),
            [case.new for case in new],
            reduce(or_, [case.new_class for case in new]),
            lambda: random.choice(old).create(),
            new[0].default,
        )

    def _define(self, case: Case) -> Case:
        old, new = (f"{schema['namespace']}.{schema['name']}" for schema in (case.old, case.new))
        old = self._random.choice([old, [old]])  # A union with one branch can become that branch.
        self._references.append(Case(old, case.old_class, new, case.new_class, case.create, case.default))
        return case

    def _class(self, name: str, annotations: dict[str, Any]) -> Any:
        if self._base == "pydantic":
            return pydantic.create_model(name, **{key: (annotation, ...) for key, annotation in annotations.items()})
        return (make_dataclass if self._base == "dataclass" else msgspec.defstruct)(name, list(annotations.items()))

    def _name(self, prefix: str) -> str:
        self._count += 1
        return f"{prefix}{self._count}"

    def _integer(self, bits: int) -> int:
        limit = 2 ** self._random.choice([bits, 6, 7, self._random.randint(0, bits)])
        return self._random.choice([-limit, limit - 1, self._random.randrange(-limit, limit)])

    def _text(self) -> str:
        return "".join(self._random.choices("a\0é中😀", k=self._random.randint(0, 3)))


def describe(value: Any) -> Any:
    """Convert a value to JSON data that shows its type, as AvroPeer.java does."""
    match value:
        case None | bool() | float():
            return value
        case Enum():
            return f"{type(value).__name__} {value.value}"
        case list():
            return [describe(item) for item in value]
        case dict():
            return {key: describe(item) for key, item in value.items()}
        case bytes():
            return f"bytes {value.hex()}"
        case Decimal():
            return f"Decimal {value:f}"
        case datetime():
            return f"{'instant' if value.tzinfo else 'local'} {value:%Y-%m-%d %H:%M:%S.%f}"
        case time():
            return f"time {value:%H:%M:%S.%f}"
        case int() | str() | date() | UUID():
            return f"{type(value).__name__} {value}"
    return {type(value).__name__: {name: describe(getattr(value, name)) for name in type(value).__annotations__}}


def is_same(ours: Any, theirs: Any) -> bool:
    """Compare two descriptions. The other implementation's floats are bits, which are compared at their own width."""
    if isinstance(ours, float):
        return theirs in (f"float {struct.pack(f'>{width}', ours).hex()}" for width in "df")
    if isinstance(ours, dict) and isinstance(theirs, dict):
        return ours.keys() == theirs.keys() and all(is_same(ours[key], theirs[key]) for key in ours)
    if isinstance(ours, list) and isinstance(theirs, list):
        return len(ours) == len(theirs) and all(map(is_same, ours, theirs))
    return bool(ours == theirs)
