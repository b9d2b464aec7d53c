"""Encode a Pydantic model without decoding it again, if its schema and values prove that it would arrive unchanged.

Decoding and comparing cost many times ``model_dump_json``. This module knows the schemas that convert nothing, and
checks that each value has exactly its schema's type, because an assignment skips validation. It gives up on anything
else, such as a validator, a serializer or an unknown option. The codec then decodes and compares the payload.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Mapping
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache, partial
from itertools import chain
from typing import Any, Final
from uuid import UUID

from pillarbox.events.columns import get_columns, get_types

CoreSchema = Mapping[str, Any]
Check = Callable[[list[Any]], bool]
"""Returns whether all these values of one field arrive unchanged."""

_MAX_INTEGER_BITS: Final = 10_000  # Parsers refuse more than 4,300 digits.

_BOUNDS: Final[Mapping[str, Any]] = {
    "gt": (min, operator.gt),
    "ge": (min, operator.ge),
    "lt": (max, operator.lt),
    "le": (max, operator.le),
}
_LENGTHS: Final[Mapping[str, Any]] = {"min_length": (min, operator.ge), "max_length": (max, operator.le)}

_HARMLESS_KEYS: Final = {"type", "ref", "metadata", "strict"}
_HARMLESS_CONFIG: Final = {
    *("title", "strict", "from_attributes", "extra_fields_behavior", "hide_input_in_errors", "validate_default"),
    *("populate_by_name", "validate_by_name", "validate_by_alias", "serialize_by_alias"),
}
_KNOWN_KEYS: Final[Mapping[str, set[str]]] = {
    "bool": set(),
    "uuid": set(),
    "date": set(),
    "datetime": {"microseconds_precision"},
    "str": {*_LENGTHS},
    "int": {*_BOUNDS},
    "float": {*_BOUNDS},
    "decimal": {*_BOUNDS},
    "literal": {"expected"},
    "enum": {"cls", "members", "sub_type", "missing"},
    "nullable": {"schema"},
    "default": {"schema", "default", "default_factory", "default_factory_takes_data", "validate_default"},
    "list": {"items_schema", *_LENGTHS},
    "dict": {"keys_schema", "values_schema"},
    "definitions": {"schema", "definitions"},
    "definition-ref": {"schema_ref"},
    "model": {"cls", "schema", "config", "custom_init", "root_model", "generic_origin"},
    "model-fields": {"fields", "model_name", "computed_fields"},
    "model-field": {"schema", "frozen", "validation_alias", "serialization_alias"},
}


class _UnknownSchemaError(Exception):
    """The schema may convert or refuse a value in a way that this module does not know."""


def encode_if_lossless(model: Any) -> bytes | None:
    """Return the JSON of a Pydantic model, or None if only decoding can show whether it arrives unchanged."""
    check = _get_check(model.__class__)
    if check is None or not check([model]):
        return None

    try:
        return model.__pydantic_serializer__.to_json(model, by_alias=True)  # type: ignore[no-any-return]
    except ValueError:  # A lone surrogate. The codec's own error names the field.
        return None


@lru_cache(maxsize=1_024)
def _get_check(cls: Any) -> Check | None:
    schema = getattr(cls, "__pydantic_core_schema__", None)
    if not isinstance(schema, dict) or not hasattr(cls, "model_dump"):
        return None

    from pydantic import BaseModel

    if cls.model_dump is not BaseModel.model_dump:
        return None
    if getattr(cls.model_validate_json, "__func__", None) is not vars(BaseModel)["model_validate_json"].__func__:
        return None

    try:
        return _create_check(schema, {})
    except _UnknownSchemaError:
        return None


def _require(condition: object) -> None:
    if not condition:
        raise _UnknownSchemaError


def _require_known(schema: CoreSchema) -> None:
    _require(schema["type"] in _KNOWN_KEYS and schema.keys() <= _KNOWN_KEYS[schema["type"]] | _HARMLESS_KEYS)


def _create_check(schema: CoreSchema, definitions: Mapping[str, CoreSchema]) -> Check:
    _require_known(schema)
    match schema["type"]:
        case "definitions":
            return _create_check(schema["schema"], {each["ref"]: each for each in schema["definitions"]})
        case "definition-ref":  # Without its own definition, a recursive model is unknown.
            others = dict(definitions)
            _require(schema["schema_ref"] in others)
            return _create_check(others.pop(schema["schema_ref"]), others)
        case "default":
            return _create_check(schema["schema"], definitions)
        case "nullable":
            check = _create_check(schema["schema"], definitions)
            return lambda values: check([value for value in values if value is not None])
        case "literal" | "enum":
            return _create_choice_check(schema)
        case "model":
            return _create_model_check(schema, definitions)
        case "list":
            check = _create_check(schema.get("items_schema", {"type": "any"}), definitions)
            return _combine(list, schema, lambda lists: check(list(chain.from_iterable(lists))))
        case "dict":
            _require(schema.get("keys_schema") == {"type": "str"})
            check = _create_check(schema.get("values_schema", {"type": "any"}), definitions)
            return _combine(dict, schema, partial(_check_dicts, check))
        case name:
            cls, check_values = _SCALARS[name]
            return _combine(cls, schema, check_values)


def _combine(cls: type, schema: CoreSchema, check_values: Check | None) -> Check:
    """Return a check of the exact type, then of the values, and then of the schema's limits."""
    bounds = [(*_BOUNDS[key], schema[key]) for key in schema.keys() & _BOUNDS]
    lengths = [(*_LENGTHS[key], schema[key]) for key in schema.keys() & _LENGTHS]
    _require(all(type(limit) in (int, cls) for _, _, limit in bounds))
    only_cls = {cls}

    def check(values: list[Any]) -> bool:
        if not values:
            return True
        if set(map(type, values)) != only_cls or (check_values is not None and not check_values(values)):
            return False
        if bounds and not all(holds(extreme(values), limit) for extreme, holds, limit in bounds):
            return False
        return not lengths or all(holds(extreme(map(len, values)), limit) for extreme, holds, limit in lengths)

    return check


def _create_choice_check(schema: CoreSchema) -> Check:
    choices = schema.get("expected") or schema.get("members") or []
    encoded = choices if schema["type"] == "literal" else [member.value for member in choices]
    _require(get_types(encoded) in ({str}, {int}))
    return _combine(type(choices[0]), schema, lambda values: all(map(choices.__contains__, values)))


def _create_model_check(schema: CoreSchema, definitions: Mapping[str, CoreSchema]) -> Check:
    config = schema.get("config", {})
    _require(config.keys() <= _HARMLESS_CONFIG and config.get("validate_by_alias", True))
    _require(config.get("extra_fields_behavior") != "allow" and not schema.get("custom_init"))

    body = schema["schema"]
    _require_known(body)
    _require(body["type"] == "model-fields" and not body.get("computed_fields"))

    checks = {}
    json_names = set()
    for name, field in body["fields"].items():
        _require_known(field)
        json_name = field.get("serialization_alias", name)
        _require(field.get("validation_alias", name) == json_name and json_name not in json_names)
        _require(json_name == name or json_name not in body["fields"])
        json_names.add(json_name)
        checks[name] = _create_check(field["schema"], definitions)

    def check_fields(models: list[Any]) -> bool:
        columns = get_columns(models, checks)
        return columns is not None and all(map(operator.call, checks.values(), columns))

    return _combine(schema["cls"], schema, check_fields)


def _check_dicts(check_values: Check, dicts: list[Any]) -> bool:
    values = list(chain.from_iterable(map(dict.values, dicts)))
    return get_types(list(chain.from_iterable(dicts))) <= {str} and check_values(values)


def _check_floats(values: list[float]) -> bool:
    """Accept the finite numbers without an exponent, which Pydantic writes in the same way as the module ``json``."""
    sizes = list(map(abs, filter(None, values)))
    return not sizes or (math.isfinite(sum(sizes)) and min(sizes) >= 1e-4 and max(sizes) < 1e16)


def _check_datetimes(values: list[datetime]) -> bool:
    offsets = {value.utcoffset() for value in values}
    return not any(offset and offset.total_seconds() % 60 for offset in offsets)  # RFC 3339 has only whole minutes.


_SCALARS: Final[Mapping[str, tuple[type, Check | None]]] = {
    "bool": (bool, None),
    "str": (str, None),
    "uuid": (UUID, None),
    "date": (date, None),
    "datetime": (datetime, _check_datetimes),
    "int": (int, lambda values: max(map(int.bit_length, values)) < _MAX_INTEGER_BITS),
    "float": (float, _check_floats),
    "decimal": (Decimal, lambda values: all(map(Decimal.is_finite, values))),
}
