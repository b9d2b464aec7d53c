"""Give the messages of other producers Pillarbox's headers, so that the rest of the consumer knows only one format.

A message is parsed right after the poll, because the scheduler needs its key. Its ID, type and key never change after
that. Its body and original headers are parked with it, so each retry gets its payload from the current parser.

A message that cannot be parsed is malformed. ``parking/claiming.py`` parses it again after a replay.

Every message of every broker passes through `MessageParser.parse_all`, which also limits its headers and its key.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping
from typing import Any, Final
from uuid import UUID

import msgspec

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.handlers.decoding import OversizedMessageError, TombstoneError
from pillarbox.core.consumer.reporting.error_reporting import format_reason
from pillarbox.db.raw_sql import encode_json
from pillarbox.errors import DeserializationError, MalformedMessageError
from pillarbox.events import cloudevents
from pillarbox.events.codec import JSON, encode
from pillarbox.events.foreign import (
    BROKER_MESSAGE_ID,
    KAFKA_NULL_VALUE,
    ORIGINAL,
    assign_event_id,
    detect_json,
    is_native,
    is_nested_too_deeply,
    is_unparsed,
    read_standard_formats,
)
from pillarbox.events.ids import UNPARSED_AT, derive_id_from_content, escape_key
from pillarbox.events.limits import MAX_RECEIVED_HEADERS_BYTES, check_name
from pillarbox.events.message import (
    CONTENT_TYPE,
    DEAD_LETTER_OF,
    ID,
    KEY,
    ORIGINAL_ID,
    RESERVED_HEADERS,
    TYPE,
    UNSET_FIELDS,
)

_CUT_OFF: Final = "pillarboxCutOff"
"""The header of an oversized message that says what was removed."""

_KEPT_FIRST: Final = RESERVED_HEADERS | cloudevents.RESERVED | {ORIGINAL_ID, DEAD_LETTER_OF, UNSET_FIELDS, UNPARSED_AT}

_MAX_QUOTED_LENGTH: Final = 50  # how many characters of a value an error message shows


class ForeignMessage(msgspec.Struct, frozen=True):
    """A message that Pillarbox did not publish, as the function of `Consumer.message_parser` receives it.

    Attributes:
        body: The message body, without the envelope of a structured CloudEvent or of Kafka Connect. It is empty for
            a Kafka tombstone.
        headers: The headers as text. On RabbitMQ, they include properties such as ``amqp_routing_key``. On NATS,
            they include ``nats_subject``.
        source: The topic or queue that delivered the message.
        id: The producer's ID, if the message has one in a standard format.
        type: The event type, if the message has one in a standard format.
        key: The ordering key, if the message has one in a standard format.

    Example:
        assert parse(ForeignMessage(b'{"alarmId": 7}')).id == 7
    """

    body: bytes
    headers: Mapping[str, str] = {}
    source: str = ""
    id: str | None = None
    type: str | None = None
    key: str | None = None


class ParsedMessage(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a `Consumer.message_parser` function. Each field defaults to its value in the `ForeignMessage`.

    Attributes:
        id: The producer's ID, which must be the same in every copy of the event. The event ID is derived from it, the
            type and the key. A message without an ID gets the broker's ID or position, except on RabbitMQ.
        type: The name of the event type, which selects the handlers.
        key: The ordering key.
        payload: JSON data, a dataclass or a model. Bytes are treated as a body with the message's content type.

    Example:
        >>> ParsedMessage(id="alarm-7", type="alarm.raised", payload={"level": 3}).type
        'alarm.raised'
    """

    id: str | int | UUID | None = None
    type: str | None = None
    key: str | int | UUID | None = None
    payload: Any = None


ParseFunction = Callable[[ForeignMessage], ParsedMessage]


class MessageParser:
    """Applies the standard formats and then the application's function to the messages of one consumer."""

    def __init__(self) -> None:
        self.function: ParseFunction | None = None
        self._has_stable_ids = False
        self._last_unparsed_at = 0

    def parse_all(self, messages: list[IncomingMessage]) -> list[IncomingMessage]:
        """Parse the result of a poll. Only the polling thread calls this method."""
        return [_limit_size(self._parse_or_mark(_escape_key(message))) for message in messages]

    def _parse_or_mark(self, incoming: IncomingMessage) -> IncomingMessage:
        if is_native(incoming.headers):
            return incoming

        incoming = _add_broker_fields(incoming)
        try:
            return self.parse(incoming)
        except MalformedMessageError:  # `prepare` raises it again in a worker, which applies the failure policy.
            self._last_unparsed_at = max(time.time_ns(), self._last_unparsed_at + 1)
            return incoming._replace(headers=incoming.headers | {UNPARSED_AT: str(self._last_unparsed_at)})

    def prepare(self, incoming: IncomingMessage) -> IncomingMessage:
        """Return a polled or parked message with the headers and the body that its handlers get.

        Raises:
            MalformedMessageError: The message has never been parsed, and still cannot be.
            OversizedMessageError: The message is incomplete.
            DeserializationError: The message must be retried (PB-016).
        """
        if is_unparsed(incoming.headers):
            self.parse(incoming)
            raise DeserializationError("The message is not stored under its event ID yet.", fix="Wait for the retry.")

        _check_complete(incoming, OversizedMessageError)
        if ORIGINAL not in incoming.headers:
            return incoming

        headers = incoming.headers.copy()
        original = headers.pop(ORIGINAL)
        if incoming.payload is None:
            original_headers, key = json.loads(original)
            try:
                parsed = self.parse(incoming._replace(headers=original_headers, key=key))
            except MalformedMessageError as error:  # Another release could parse it, so it keeps holding its key.
                raise DeserializationError(error.message, fix=error.fix) from error

            incoming = incoming._replace(payload=parsed.payload)
            headers[CONTENT_TYPE] = parsed.headers[CONTENT_TYPE]

        return incoming._replace(headers=headers, body=incoming.payload or b"")

    def parse(self, incoming: IncomingMessage) -> IncomingMessage:
        """Return the message with Pillarbox's headers, its key and its payload, or raise MalformedMessageError."""
        _check_complete(incoming, MalformedMessageError)
        try:
            headers, payload, key = self._read(incoming)
        except (Exception, SystemExit) as error:  # The application's function can raise anything.
            raise MalformedMessageError(
                f"A message on {incoming.source!r} cannot be parsed: {format_reason(error).rstrip('.')}.",
                fix="Correct the producer or the @consumer.message_parser function, and replay the dead letter.",
            ) from error

        if not headers.get(TYPE) and not incoming.body and KAFKA_NULL_VALUE in incoming.headers:
            raise TombstoneError(f"A record on {incoming.source!r} has a null value and no event type.")

        headers[ID] = headers.get(ID) or incoming.headers.get(BROKER_MESSAGE_ID, "")
        missing = []
        if not headers.get(ID):
            missing.append("event ID")
        if not headers.get(TYPE):
            missing.append("event type")
        if missing and is_nested_too_deeply(incoming.body):  # A structured CloudEvent has its attributes in the body.
            raise MalformedMessageError(
                f"A message on {incoming.source!r} cannot be parsed: its JSON is nested too deeply.",
                fix="Make the producer send the event again with fewer levels, and discard the dead letter.",
            )
        if missing:
            raise MalformedMessageError(
                f"A message on {incoming.source!r} has no {' and no '.join(missing)}.",
                fix=f"Return the {' and the '.join(missing)} from a @consumer.message_parser function,"
                " and replay the dead letter.",
            )

        assign_event_id(headers, key, incoming.source)
        headers[CONTENT_TYPE] = detect_json(headers[CONTENT_TYPE], payload)
        headers[ORIGINAL] = json.dumps([incoming.headers, incoming.key])
        return incoming._replace(headers=headers, key=key, payload=payload)

    def _read(self, incoming: IncomingMessage) -> tuple[dict[str, str], bytes, str | None]:
        headers, payload, key = read_standard_formats(incoming.headers, incoming.body, incoming.key)
        if self.function is None:
            return headers, payload, key

        visible_headers = headers | incoming.headers
        visible_headers.pop(UNPARSED_AT, None)
        message = ForeignMessage(
            body=payload,
            headers=visible_headers,
            source=incoming.source,
            id=headers.get(ID),
            type=headers.get(TYPE),
            key=key,
        )

        result = self._call(self.function, message)
        if result.id is not None:
            headers[ID] = _to_text("id", result.id)
        if result.type is not None:
            headers[TYPE] = check_name("event type", result.type)

        if isinstance(result.payload, bytes):
            payload = result.payload
        elif result.payload is not None:
            payload = encode(result.payload, event_type=headers.get(TYPE, ""))
            headers[CONTENT_TYPE] = JSON

        if result.key is not None:
            key = _to_text("key", result.key)

        return headers, payload, key

    def _call(self, function: ParseFunction, message: ForeignMessage) -> ParsedMessage:
        result = function(message)
        if not isinstance(result, ParsedMessage):
            raise TypeError(f"the parser must return a ParsedMessage, not {type(result).__name__}")

        for value in (result.id, result.key):  # Such a value may be equal for different messages.
            if isinstance(value, str) and "\ufffd" in value and value not in (message.id, message.key):
                raise ValueError("the parser returns an ID or key with U+FFFD, which replaces bytes that are not UTF-8")

        if result.id not in (None, message.id) and not self._has_stable_ids:
            if function(message).id != result.id:
                raise ValueError("the parser returns a new ID for each call, so duplicates would not be recognized")

            self._has_stable_ids = True

        return result


def _add_broker_fields(incoming: IncomingMessage) -> IncomingMessage:
    """Add the broker's own fields to the headers of another producer's message."""
    headers = {**(incoming.properties or {}), **incoming.headers}

    headers.pop(BROKER_MESSAGE_ID, None)  # A producer may have copied this header to several different messages.
    if incoming.broker_message_id:
        headers[BROKER_MESSAGE_ID] = incoming.broker_message_id

    return incoming._replace(headers=headers)


def _escape_key(incoming: IncomingMessage) -> IncomingMessage:
    if incoming.key is None:
        return incoming

    key = escape_key(incoming.key)
    if key is incoming.key:
        return incoming

    headers = {name: text for name, text in incoming.headers.items() if name != KEY}
    return incoming._replace(key=key, headers=headers)


def _limit_size(incoming: IncomingMessage) -> IncomingMessage:
    """Remove the headers or the key that are too large to store. The event ID was derived from the whole message."""
    if len(encode_json((incoming.headers, incoming.key))) <= MAX_RECEIVED_HEADERS_BYTES:
        return incoming

    key = incoming.key
    removed = []
    # Another producer's key is stored twice, so no message whose key is larger than this can be handled.
    if len(encode_json(key)) > MAX_RECEIVED_HEADERS_BYTES // 2:
        key = None
        removed.append("the key")

    sizes = {name: len(encode_json((name, text))) for name, text in incoming.headers.items() if name != ORIGINAL}
    headers = dict[str, str]()
    room = MAX_RECEIVED_HEADERS_BYTES // 4
    for name in sorted(sizes, key=lambda name: (name not in _KEPT_FIRST, sizes[name])):
        if sizes[name] <= room:
            headers[name] = incoming.headers[name]
            room -= sizes[name]
        else:
            removed.append(f"the header {name[:_MAX_QUOTED_LENGTH]!a} ({sizes[name]:,} bytes)")

    headers[_CUT_OFF] = ", ".join(removed[:3]) or "the original headers and key"
    if len(removed) > 3:
        headers[_CUT_OFF] += f" and {len(removed) - 3:,} more headers"
    if is_unparsed(headers):  # Its ID is derived from its content, so the removed parts must still count.
        headers[f"{_CUT_OFF}Hash"] = derive_id_from_content(incoming.headers, b"", incoming.key, incoming.source)

    return incoming._replace(headers=headers, key=key)


def _check_complete(incoming: IncomingMessage, error_class: type[DeserializationError]) -> None:
    if _CUT_OFF in incoming.headers:
        raise error_class(
            f"The headers and the key of a message on {incoming.source!r} need more than"
            f" {MAX_RECEIVED_HEADERS_BYTES:,} bytes, so the consumer has cut off {incoming.headers[_CUT_OFF]}.",
            fix="Make the producer move the data into the body, and send the event again with a new ID. Then discard"
            " this dead letter.",
        )


def _to_text(field: str, value: object) -> str:
    if isinstance(value, bool) or not isinstance(value, str | int | UUID):
        raise TypeError(f"ParsedMessage.{field} must be a str, an int or a UUID, not {type(value).__name__}")
    return str(value)
