"""Upcasting: convert a payload from an older schema version to the current one, one version at a time.

Stored and published events are never rewritten. A consumer upcasts them when it reads them. Each upcaster belongs to
one payload class, so two classes with the same event type can have different upcasters.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar

from pillarbox.errors import DeserializationError, InvalidEventError, NewerSchemaVersionError
from pillarbox.events.codec import error_text
from pillarbox.events.types import accepts_newer, check_version, declared_type, find_declared_type

_ATTRIBUTE: Final = "__pillarbox_upcasters__"

Upcaster = Callable[[Any], Any]
U = TypeVar("U", bound=Upcaster)


def upcaster(cls: type, version: int) -> Callable[[U], U]:
    """Register a function that converts a payload from one schema version to the next.

    The function takes a payload of ``version`` as plain JSON types, and returns a payload of ``version + 1``. A version
    without an upcaster passes through unchanged, so adding a field with a default value needs no upcaster.

    Args:
        cls: The ``@event_type`` class of the current version.
        version: The version that the function takes. It must be lower than the version of ``cls``.

    Returns:
        A decorator that registers the function and returns it.

    Raises:
        UndeclaredEventTypeError: ``cls`` does not declare an event type (PB-015).
        InvalidEventError: ``version`` is too high, or already has an upcaster (PB-010).

    Example:
        >>> from dataclasses import dataclass
        >>> from pillarbox import event_type
        >>> @event_type("order.created", version=2)
        ... @dataclass(frozen=True)
        ... class OrderCreated:
        ...     total: str
        ...     currency: str
        >>> @upcaster(OrderCreated, version=1)
        ... def add_currency(payload: dict[str, object]) -> dict[str, object]:
        ...     return {**payload, "currency": "EUR"}
    """
    declared = declared_type(cls)
    if check_version(version) >= declared.version:
        raise InvalidEventError(
            f"{cls.__qualname__} has version {declared.version}, so it cannot have an upcaster from version {version}.",
            fix="Pass the version that the function takes. It must be lower than the class's version.",
        )

    def register(function: U) -> U:
        upcasters: dict[int, Upcaster] = cls.__dict__.get(_ATTRIBUTE, {})
        if version in upcasters:
            raise InvalidEventError(
                f"{cls.__qualname__} already has an upcaster from version {version}.", fix="Remove one of the two."
            )

        setattr(cls, _ATTRIBUTE, {**upcasters, version: function})
        return function

    return register


def get_upcasters(cls: object) -> dict[int, Upcaster]:
    """Return the upcasters registered for this class, keyed by the version that they take."""
    upcasters: dict[int, Upcaster] = cls.__dict__.get(_ATTRIBUTE, {}) if isinstance(cls, type) else {}
    return upcasters


def needs_upcast(into: object, event_type: str, version: int) -> bool:
    """Return True if a payload of this type and version must be upcast before it is decoded into the class ``into``.

    Raises:
        NewerSchemaVersionError: The payload is newer than the class, which does not accept newer versions (PB-017).
    """
    declared = find_declared_type(into)
    if declared is None or not isinstance(into, type):
        return False
    if declared.name != event_type or version == declared.version:
        return False

    if version > declared.version:
        if accepts_newer(into):
            return False
        raise NewerSchemaVersionError(
            f"The event has version {version} of {event_type!r}, but this consumer supports up to {declared.version}."
        )

    return any(version <= from_version < declared.version for from_version in get_upcasters(into))


def find_missing_upcaster(into: object, event_type: str, version: int) -> int | None:
    """Return the first version without an upcaster between ``version`` and that of the class ``into``, if any."""
    declared = find_declared_type(into)
    if declared is None or declared.name != event_type:
        return None

    upcasters = get_upcasters(into)
    while version in upcasters:
        version += 1

    return version if version < declared.version else None


def upcast(into: type, payload: Any, version: int) -> Any:
    """Convert a payload of plain JSON types from ``version`` to the version of the class ``into``.

    Raises:
        DeserializationError: An upcaster raised an error (PB-016).
    """
    upcasters = get_upcasters(into)
    # ``version`` comes from the message, so it can be a huge negative number. Looping over every version from there
    # could take hours, so loop over the registered upcasters instead.
    from_versions = sorted(number for number in upcasters if version <= number < declared_type(into).version)

    for from_version in from_versions:
        convert = upcasters[from_version]
        try:
            payload = convert(payload)
        except Exception as error:  # The user's function can raise anything.
            name = getattr(convert, "__qualname__", repr(convert))
            raise DeserializationError(
                f"The upcaster {name} from version {from_version} failed: {type(error).__name__}: {error_text(error)}.",
                fix="Fix the upcaster and replay the dead letter.",
            ) from error

    return payload
