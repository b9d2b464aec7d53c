"""Look inside payloads: list their fields, and find the first field in which two payloads differ."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from datetime import datetime
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final
from uuid import UUID

_SCALARS: Final = frozenset({str, int, float, bool, type(None), Decimal, UUID, bytes})
_MISSING: Final = object()


@lru_cache(maxsize=1_024)
def field_names(cls: Any) -> tuple[str, ...] | None:
    """Return the fields of a dataclass, Struct, Pydantic model, attrs class or named tuple; None for other classes."""
    if dataclasses.is_dataclass(cls):
        return tuple(field.name for field in dataclasses.fields(cls))
    if hasattr(cls, "__attrs_attrs__"):
        return tuple(field.name for field in cls.__attrs_attrs__)
    if issubclass(cls, tuple):
        return getattr(cls, "_fields", None)
    names = getattr(cls, "model_fields", getattr(cls, "__struct_fields__", None))
    return tuple(names) if isinstance(names, (dict, tuple)) else None  # on a metaclass, these are descriptors


def children(value: Any) -> dict[Any, Any] | None:
    """Return the values inside an object, dict or sequence by field name, key or index; None for other values."""
    cls: Any = type(value)
    if (names := field_names(cls)) is None:
        if isinstance(value, dict):
            return value
        return dict(enumerate(value)) if isinstance(value, (list, tuple)) else None
    if not hasattr(cls, "__pydantic_validator__") or dataclasses.is_dataclass(cls):
        return {name: getattr(value, name, _MISSING) for name in names}
    # Not getattr: on an expired SQLModel row it would run a query, and load a value that was not encoded.
    stored = value.__dict__
    fields = {name: stored.get(name, _MISSING) for name in names}
    for more in (getattr(value, "__pydantic_extra__", None), getattr(value, "__pydantic_private__", None)):
        if more:
            fields.update(more)
    return fields


def walk(value: object, path: tuple[object, ...] = ()) -> Iterator[tuple[tuple[object, ...], Any]]:
    """Yield a value and everything inside it, each with its path."""
    yield path, value
    for name, child in (children(value) or {}).items():
        yield from walk(child, (*path, name))


def find_difference(sent: Any, received: Any) -> tuple[object, ...] | None:
    """Return the path of the first value that differs, or None if the two are equal.

    Objects are compared field by field, because their own ``==`` may skip fields or compare identity.
    """
    if isinstance(sent, datetime) and isinstance(received, datetime) and sent.tzinfo and received.tzinfo:
        # In the repeated hour of a clock change, == is always false for times in different zones.
        return () if sent - received else None
    expected = children(sent)
    if expected is None or not _is_same_kind(sent, received):
        return None if sent == received else ()
    actual = children(received) or {}
    if expected.keys() != actual.keys():
        return (next(iter(expected.keys() ^ actual.keys())),)
    for name, value in expected.items():
        if type(value) in _SCALARS:
            if value != actual[name]:
                return (name,)
        elif (path := find_difference(value, actual[name])) is not None:
            return (name, *path)
    return None


def _is_same_kind(sent: object, received: object) -> bool:
    """A subclass of list or dict, such as OrderedDict, equals the plain one that it is decoded into."""
    return type(sent) is type(received) or (type(received) in (list, dict) and isinstance(sent, type(received)))


def format_path(path: tuple[object, ...]) -> str:
    """Name a field for an error message, for example ``field 'lines.0.total'``."""
    return f"field {'.'.join(map(str, path))[:200]!r}" if path else "the payload"
