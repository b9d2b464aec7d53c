"""Refuses the options of a task call with which every attempt of the relay would fail.

Without the outbox, the broker's client raises these errors in ``apply_async``.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

import amqp
from amqp import serialization

from pillarbox.errors import InvalidEventError

_MAX_EXPIRATION_SECONDS: Final = 10 * 365 * 86_400  # RabbitMQ's limit
_SQS_ID: Final = re.compile(r"[!-~]{1,128}")


def check_options(task_name: str, options: Mapping[str, Any], driver_type: str) -> None:
    """Raise InvalidEventError (PB-010) if this kind of broker cannot accept a message with these options."""
    problem = next(_find_problems(options, driver_type), None)
    if problem:
        raise InvalidEventError(
            f"The broker cannot accept this call of {task_name}: {problem}.",
            fix="Correct that option in the call, the task's decorator or task_routes.",
        )


def _find_problems(options: Mapping[str, Any], driver_type: str) -> Iterator[str]:
    if not isinstance(options.get("expiration"), int | float | None):
        yield "expiration must be a number of seconds"
    elif driver_type == "amqp":
        yield from _find_amqp_problems(options)
    elif driver_type == "sqs":
        yield from _find_sqs_problems(options)


def _find_amqp_problems(options: Mapping[str, Any]) -> Iterator[str]:
    expiration = options.get("expiration")
    if expiration is not None and not 0 <= expiration <= _MAX_EXPIRATION_SECONDS:
        yield "on RabbitMQ, a task must expire within 10 years"

    for name in ("CC", "BCC"):  # RabbitMQ reads these headers as additional routing keys.
        if not isinstance(options["headers"].get(name, []), list):
            yield f"on RabbitMQ, the header {name} must be a list"

    for property_name, amqp_type in amqp.Message.PROPERTIES:
        name = "headers" if property_name == "application_headers" else property_name
        if name == "expiration" or options.get(name) is None:  # Kombu converts the expiration to text.
            continue

        try:
            serialization.dumps(amqp_type, [options[name]])
        except Exception as error:  # noqa: BLE001 - the encoder has a different error for each type
            yield f"AMQP cannot encode its {name} ({error})"


def _find_sqs_problems(options: Mapping[str, Any]) -> Iterator[str]:
    for name in ("MessageGroupId", "MessageDeduplicationId"):
        if name in options and not _is_sqs_id(options[name]):
            yield f"{name} must be a string of 1 to 128 ASCII letters, digits or punctuation marks"

    attributes = options.get("message_attributes", {})
    if not isinstance(attributes, dict) or not all(map(_is_sqs_attribute, attributes.values())):
        yield 'each value of message_attributes must have the form {"DataType": "String", "StringValue": "text"}'


def _is_sqs_id(value: object) -> bool:
    return isinstance(value, str) and _SQS_ID.fullmatch(value) is not None


def _is_sqs_attribute(attribute: object) -> bool:
    if not isinstance(attribute, dict) or "DataType" not in attribute:
        return False
    return isinstance(attribute.get("StringValue") or attribute.get("BinaryValue"), str | bytes)
