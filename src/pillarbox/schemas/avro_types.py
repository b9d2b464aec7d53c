"""Parse an Avro schema into a graph of types, and convert the values of its logical types.

A *datum* is a decoded value that is not yet an instance of the user's class. A record or a map is a dict, an enum is
its symbol, a logical type is the matching Python value, and the value of a union is a `Branch`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final, NamedTuple
from uuid import UUID

NO_DEFAULT: Final = object()
MAX_DECIMAL_BYTES: Final = 1_000  # The time to convert a decimal grows with the square of its size.
FLOAT: Final = struct.Struct("<f")

_PRIMITIVES: Final = ("null", "boolean", "int", "long", "float", "double", "bytes", "string")
_MILLISECOND, _MICROSECOND = timedelta(milliseconds=1), timedelta(microseconds=1)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_LOCAL_EPOCH: Final = _EPOCH.replace(tzinfo=None)


class LogicalType(NamedTuple):
    """A logical type that has a Python class. A time type counts in ``unit``, and starts at ``epoch``."""

    cls: type
    epoch: Any = None
    unit: Any = None


_LOGICAL_TYPES: Final = {
    ("bytes", "decimal"): LogicalType(Decimal),
    ("fixed", "decimal"): LogicalType(Decimal),
    ("fixed", "uuid"): LogicalType(UUID),  # A UUID in a string is converted only if the class's field is a UUID.
    ("int", "date"): LogicalType(date, _EPOCH.date(), timedelta(days=1)),
    ("int", "time-millis"): LogicalType(time, _LOCAL_EPOCH, _MILLISECOND),
    ("long", "time-micros"): LogicalType(time, _LOCAL_EPOCH, _MICROSECOND),
    ("long", "timestamp-millis"): LogicalType(datetime, _EPOCH, _MILLISECOND),
    ("long", "timestamp-micros"): LogicalType(datetime, _EPOCH, _MICROSECOND),
    ("long", "local-timestamp-millis"): LogicalType(datetime, _LOCAL_EPOCH, _MILLISECOND),
    ("long", "local-timestamp-micros"): LogicalType(datetime, _LOCAL_EPOCH, _MICROSECOND),
}


class Branch(NamedTuple):
    """The datum of a union: the position of its type in the union, and that type's datum."""

    position: int
    datum: Any


class Field(NamedTuple):
    """A field of a record. ``default`` is JSON data, or NO_DEFAULT."""

    name: str
    type: AvroType
    aliases: tuple[str, ...]
    default: Any


@dataclass(eq=False, repr=False, slots=True)
class AvroType:
    """One type of a schema. A reference to a named type is the same object as its definition, so there may be cycles.

    Attributes:
        kind: The name of a primitive type, or record, enum, fixed, array, map or union.
        name: The full name of a record, enum or fixed type.
        aliases: The full names that the type had before it was renamed.
        children: The branches of a union, or the type of the items of an array or a map.
        attributes: The type's JSON object.
        logical: None if the type has no logical type, or one that is treated as its underlying type.
    """

    kind: str
    name: str = ""
    aliases: tuple[str, ...] = ()
    children: tuple[AvroType, ...] = ()
    fields: tuple[Field, ...] = ()
    attributes: dict[str, Any] = field(default_factory=dict)
    logical: LogicalType | None = None

    @property
    def logical_name(self) -> str | None:
        return self.attributes.get("logicalType")

    @property
    def branches(self) -> tuple[AvroType, ...]:
        """The branches of a union, or else the type itself."""
        return self.children if self.kind == "union" else (self,)

    def has_short_name(self, name: str) -> bool:
        """Compare ``name`` with the type's name and aliases, without their namespaces."""
        names = (self.name, *self.aliases)
        return name.rpartition(".")[2] in (own.rpartition(".")[2] for own in names)

    def __str__(self) -> str:
        if self.kind == "union":
            return f"[{', '.join(map(str, self.children))}]"
        return (self.name or self.kind) + (f" ({self.logical_name})" if self.logical_name else "")


def parse_type(schema: Any, named_types: dict[str, AvroType], namespace: str = "") -> AvroType:
    """Parse the JSON data of a schema, and add the types that it defines to ``named_types``."""
    if isinstance(schema, list):
        branches = tuple(parse_type(branch, named_types, namespace) for branch in schema)
        names = {branch.name or (branch.kind,) for branch in branches}
        if len(names) < len(branches) or ("union",) in names:
            raise ValueError("a union contains another union, or the same type twice")
        return AvroType("union", children=branches)
    if isinstance(schema, str):
        if schema in _PRIMITIVES:
            return AvroType(schema)
        if (named := named_types.get(_qualify(schema, namespace), named_types.get(schema))) is None:
            raise ValueError(f"the type {schema!r} is not defined")
        return named
    kind = "record" if schema["type"] == "error" else schema["type"]
    if kind in ("array", "map"):
        items = parse_type(schema["items" if kind == "array" else "values"], named_types, namespace)
        return AvroType(kind, children=(items,))
    if kind not in (*_PRIMITIVES, "record", "enum", "fixed"):
        return parse_type(kind, named_types, namespace)
    parsed = AvroType(kind, attributes=schema, logical=_LOGICAL_TYPES.get((kind, schema.get("logicalType", ""))))
    if kind not in _PRIMITIVES:
        parsed.name = _qualify(schema["name"], schema.get("namespace", namespace))
        named_types[parsed.name] = parsed
        namespace = parsed.name.rpartition(".")[0]
        # An alias such as ".Order" refers to a name without a namespace.
        parsed.aliases = tuple(_qualify(alias, namespace).removeprefix(".") for alias in schema.get("aliases", ()))
    if kind == "record":
        parsed.fields = tuple(
            Field(
                item["name"],
                parse_type(item["type"], named_types, namespace),
                tuple(item.get("aliases", ())),
                item.get("default", NO_DEFAULT),
            )
            for item in schema["fields"]
        )
        if len({item.name for item in parsed.fields}) < len(parsed.fields):
            raise ValueError(f"{parsed} has two fields with the same name")
    return parsed


def _qualify(name: str, namespace: str | None) -> str:
    return f"{namespace}.{name}" if namespace and "." not in name else name


def walk_types(root: AvroType, seen: set[AvroType] | None = None) -> Iterator[AvroType]:
    """Yield each type of a schema once, in the order of their definitions."""
    seen = set() if seen is None else seen
    if root not in seen:
        seen.add(root)
        yield root
        for child in (*root.children, *(item.type for item in root.fields)):
            yield from walk_types(child, seen)


def parse_default(avro: AvroType, default: Any) -> Any:
    """Convert a field's default from JSON data to a datum. Raise ValueError if it does not have the field's type."""
    match avro.kind, default:
        case "union", _:
            for position, branch in enumerate(avro.children):
                try:
                    return Branch(position, parse_default(branch, default))
                except ValueError:
                    continue  # Since Avro 1.12, the default belongs to the first branch that matches it.
        case ("null", None) | ("boolean", bool()) | ("string", str()):
            return default
        case "int" | "long", int() if type(default) is int and fits_integer(avro.kind, default):
            return from_underlying(avro, default)
        case "float" | "double", int() | float() | "NaN" | "Infinity" | "-Infinity" if type(default) is not bool:
            return float(default)
        case "bytes" | "fixed", str() if avro.kind == "bytes" or len(default) == avro.attributes["size"]:
            return from_underlying(avro, default.encode("latin-1"))
        case "enum", str() if default in avro.attributes["symbols"]:
            return default
        case "array", list():
            return [parse_default(avro.children[0], item) for item in default]
        case "map", dict():
            return {key: parse_default(avro.children[0], item) for key, item in default.items()}
        case "record", dict():
            return {item.name: parse_default(item.type, default.get(item.name, item.default)) for item in avro.fields}
    raise ValueError(f"a default is not a value of the type {avro}")


def fits_integer(kind: str, number: int) -> bool:
    return (~number if number < 0 else number).bit_length() < (32 if kind == "int" else 64)


def from_underlying(avro: AvroType, value: Any) -> Any:
    """Convert the integer or the bytes of a logical type to a datum. Return other values unchanged."""
    if (logical := avro.logical) is None:
        return value
    if logical.cls is Decimal:
        if len(value) > MAX_DECIMAL_BYTES:
            raise ValueError("it contains a decimal that is too long")
        # Arithmetic would round to the precision of the thread's decimal context.
        return Decimal(f"{int.from_bytes(value, 'big', signed=True)}E{-avro.attributes.get('scale', 0)}")
    if logical.cls is UUID:
        return UUID(bytes=value)
    moment = logical.epoch + value * logical.unit
    if logical.cls is time and moment.date() != logical.epoch.date():
        raise ValueError("it contains an invalid time of day")
    return moment.time() if logical.cls is time else moment


def to_underlying(avro: AvroType, value: Any) -> Any:
    """Reverse `from_underlying`. Times are rounded down to the type's unit, but decimals are never rounded."""
    if (logical := avro.logical) is None:
        return value
    if logical.cls is Decimal:
        return _pack_decimal(avro, value)
    if logical.cls is UUID:
        return value.bytes
    if logical.cls is not date and (value.utcoffset() is None) != (logical.epoch is _LOCAL_EPOCH):
        raise ValueError(f"{avro} needs a value {'without' if logical.epoch is _LOCAL_EPOCH else 'with'} a time zone")
    moment = datetime.combine(logical.epoch, value) if logical.cls is time else value
    return (moment - logical.epoch) // logical.unit


def _pack_decimal(avro: AvroType, value: Decimal) -> bytes:
    precision, scale = avro.attributes["precision"], avro.attributes.get("scale", 0)
    if value.is_finite() and (not value or -scale <= value.adjusted() < precision - scale):
        numerator, denominator = value.as_integer_ratio()
        unscaled, remainder = divmod(numerator * 10**scale, denominator)
        if not remainder:
            needed = (~unscaled if unscaled < 0 else unscaled).bit_length() // 8 + 1
            return int.to_bytes(unscaled, avro.attributes["size"] if avro.kind == "fixed" else needed, signed=True)
    raise ValueError(f"the value does not fit a decimal with precision {precision} and scale {scale}")


def round_to_float(number: float) -> float:
    """Round to 32 bits, and return the shortest number that has these bits: 52.52, and not 52.52000045776367."""
    bits = FLOAT.pack(number)
    (exact,) = FLOAT.unpack(bits)
    candidates = (float(f"{exact:.{digits}g}") for digits in (6, 7, 8, 9))
    return next((candidate for candidate in candidates if FLOAT.pack(candidate) == bits), exact)
