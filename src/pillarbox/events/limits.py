"""Size limits and character rules for the names, IDs and headers of an event."""

from __future__ import annotations

from pillarbox.errors import InvalidEventError

MAX_NAME_LENGTH = 255
"""The maximum number of characters in a type, aggregate, key, topic or routing key. The columns are this wide."""

_AMQP_SHORT_STRINGS = frozenset({"routing key", "exchange", "topic", "event type"})
"""Fields that can become an exchange or a routing key. AMQP measures their limit of 255 in bytes, not characters."""

MAX_DESTINATIONS = 30_000
"""The maximum number of destinations of one event. The tables number them in SMALLINT columns."""

MAX_HEADERS_BYTES = 16_384
"""The maximum size of all the user's headers together, encoded as JSON."""

MAX_RECEIVED_HEADERS_BYTES = 16 * MAX_HEADERS_BYTES
"""The maximum size of a received message's headers and key, as the ASCII JSON in which a consumer stores them.

Every event that `add` accepts is smaller: an escape has at most six bytes for each byte of the user's headers, and a
CloudEvent has some of them twice.
"""

DEFAULT_MAX_PAYLOAD_BYTES = 1_000_000
"""This limit leaves room for headers within the 1,048,588 bytes that a Kafka broker accepts by default."""

_MAX_QUOTED_LENGTH = 40  # how many characters of a value an error message shows


def check_name(field: str, value: object, *, allow_empty: bool = False, max_length: int = MAX_NAME_LENGTH) -> str:
    """Return ``value`` if every supported database and broker accepts it, or raise InvalidEventError (PB-010).

    ``field`` names the value in the error message.
    """
    if not isinstance(value, str):
        raise InvalidEventError(
            f"The {field} must be a string, got {type(value).__name__}.", fix=f"Pass the {field} as str."
        )

    if not value and not allow_empty:
        raise InvalidEventError(f"The {field} is empty.", fix=f"Pass a non-empty {field}.")

    if len(value) > max_length:
        raise InvalidEventError(
            f"The {field} has {len(value)} characters, the limit is {max_length}: {value[:_MAX_QUOTED_LENGTH]!r}…",
            fix=f"Shorten the {field}.",
        )

    if "\0" in value:
        raise InvalidEventError(
            f"The {field} contains a NUL character: {value!r}.", fix="Remove it, because PostgreSQL cannot store it."
        )

    try:
        encoded = value.encode("utf-8")
    except UnicodeEncodeError as error:
        raise InvalidEventError(
            f"The {field} contains a lone surrogate, which is not valid Unicode: {value!r}.",
            fix="Decode the input correctly first.",
        ) from error

    if field in _AMQP_SHORT_STRINGS and len(encoded) > MAX_NAME_LENGTH:
        raise InvalidEventError(
            f"The {field} has {len(encoded)} bytes, but AMQP allows only {MAX_NAME_LENGTH}.",
            fix=f"Shorten the {field}.",
        )

    return value
