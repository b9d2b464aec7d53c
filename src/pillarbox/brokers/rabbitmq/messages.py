"""A delivery, and what becomes of its headers on the way in and into the consumer's own queues."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from pika import BasicProperties

from pillarbox.brokers.dead_letters import fit_headers
from pillarbox.brokers.rabbitmq.wire import Encoded, LosslessProperties
from pillarbox.brokers.retries import HEADERS
from pillarbox.events.ids import decode_header

_PERSISTENT = 2

FRAME_OVERHEAD: Final = 100
"""Bytes that a frame needs besides the properties."""

MAX_PROPERTIES: Final = 131_072 - FRAME_OVERHEAD
"""Bytes, with RabbitMQ's default frame_max."""

_DEATH_HEADERS: Final = frozenset(
    {"x-death", *(f"x-{when}-death-{what}" for when in ("first", "last") for what in ("queue", "reason", "exchange"))}
)
"""RabbitMQ reads and rewrites these when it moves a message from a delay queue to the retry queue. It drops a message
whose ``x-death`` looks like a cycle. A retry therefore carries the original's values under other names."""

_HIDDEN_NAMES: Final = {name: f"retry-{name}" for name in _DEATH_HEADERS}
_ORIGINAL_NAMES: Final = {hidden: name for name, hidden in _HIDDEN_NAMES.items()}

_OF_THE_QUEUE: Final = frozenset({"x-delivery-count", "x-acquired-count"})
"""What a quorum queue notes of a delivery. It is no header of the message, and would be wrong in another queue."""

_INSTRUCTIONS: Final = frozenset({"CC", "BCC"})
"""To the broker: other queues would get a copy, too."""


class RabbitDelivery(NamedTuple):
    """Where a message stands with the broker: ``tag`` means something on the channel of that ``epoch`` only."""

    epoch: int
    tag: int
    exchange: str
    routing_key: str
    properties: BasicProperties  # without what a retry queue added
    before: str = ""  # where it stood at first, of one that comes from a retry queue

    @property
    def original(self) -> str:
        """Where it stood at first, as exchange/routing key."""
        return self.before or f"{self.exchange}/{self.routing_key}"


def headers_before_retry(headers: Mapping[str, Any]) -> dict[str, Any]:
    """Restore the headers that a message had before it was sent to the retry queue."""
    added = HEADERS | _DEATH_HEADERS
    return {_ORIGINAL_NAMES.get(name, name): value for name, value in headers.items() if name not in added}


def text_headers(headers: Mapping[str, Any] | None) -> dict[str, str]:
    """AMQP headers as text; one without value is left out. pika gives a name that is no UTF-8 as bytes."""
    texts = {}
    for name, given in (headers or {}).items():
        value = given.decode() if isinstance(given, Encoded) else given
        if value is not None and name not in _OF_THE_QUEUE:
            texts[_text(name)] = _text(value, name)
    return texts


def _text(value: object, name: str = "") -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, (bytes, bytearray)):
        return decode_header(name, bytes(value))
    return json.dumps(_with_text_names(value), default=str, ensure_ascii=False)


def _with_text_names(value: object) -> object:
    """Names inside of a table may be no UTF-8, too; an error here would cut the connection, again and again."""
    if isinstance(value, dict):
        return {_text(name): _with_text_names(one) for name, one in value.items()}
    return [_with_text_names(one) for one in value] if isinstance(value, list) else value


def copy_properties(
    original: BasicProperties, added: list[tuple[str, str]], *, retry: bool = False, most: int = MAX_PROPERTIES
) -> BasicProperties:
    """The original properties and headers, with ``added`` headers, persistent.

    All of them travel in one frame. Where they would take more than ``most`` bytes, some are left out: the broker would
    cut the connection, and the message behind it wait for ever.
    """
    properties = LosslessProperties(**vars(original))
    properties.delivery_mode = _PERSISTENT
    properties.expiration = None  # a dead letter waits for a person, and a retry for its own time
    properties.user_id = None  # the broker refuses a user id that is not the connection's own
    not_copied = _INSTRUCTIONS | _OF_THE_QUEUE
    kept = {name: value for name, value in (original.headers or {}).items() if name not in not_copied}
    if retry:
        kept = {_HIDDEN_NAMES.get(name, name): value for name, value in kept.items()}

    def fits(headers: dict[str, Any]) -> bool:
        properties.headers = headers
        return sum(map(len, properties.encode())) <= most

    properties.headers = fit_headers(kept, dict(added), fits)
    return properties
