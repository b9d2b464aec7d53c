"""What AMQP has beside headers of text, for readers that insist on it. It is stored as JSON in one header."""

from __future__ import annotations

from typing import Annotated, Any, Final

import msgspec

PROPERTIES: Final = "amqpProperties"
CORRELATION_ID: Final = "correlation_id"
"""On RabbitMQ this header is the property of its name, too."""


class AmqpProperties(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Properties of a message on RabbitMQ. ``headers`` have any JSON type, and win over others of their names.

    >>> AmqpProperties(priority=5).as_header()
    {'amqpProperties': '{"priority":5}'}
    """

    content_encoding: str | None = None
    priority: Annotated[int, msgspec.Meta(ge=0, le=255)] | None = None
    reply_to: str | None = None
    headers: dict[str, Any] = {}

    def as_header(self) -> dict[str, str]:
        """For ``Event(headers=…)``."""
        return {PROPERTIES: msgspec.json.encode(self).decode()}

    @classmethod
    def read(cls, text: str) -> AmqpProperties:
        """From the header's value; ValueError if it is something else."""
        try:
            return msgspec.json.decode(text, type=cls)
        except msgspec.DecodeError as error:
            raise ValueError(f"the header {PROPERTIES} is unusable: {error}") from error
