"""The form in which the outbox stores the options of a Celery task's message, and the definition of its queue.

Both use Kombu's JSON, which keeps the types of values such as dates, UUIDs and bytes.

All options but the relay's are stored, because a list of known ones would drop those of other transports, such as SQS.
A queue that the application does not define is stored too, because ``worker_direct`` needs that. The relay does not
shorten a task's TTL: the worker enforces ``expires`` and logs it, while RabbitMQ would drop the task silently.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from kombu import Exchange, Queue, binding
from kombu.utils import json

_SET_BY_RELAY: Final = frozenset(
    {
        # The event and its destination hold these.
        *("body", "content_type", "serializer", "compression", "exchange", "routing_key", "declare"),
        # These decide whether a sent task is safe, and how long the relay waits for the broker.
        *("delivery_mode", "mandatory", "immediate", "retry", "retry_policy", "timeout", "confirm_timeout"),
    }
)


def encode_options(options: Mapping[str, Any]) -> str:
    """Encode the keyword arguments of Kombu's ``Producer.publish``."""
    return _encode(_without_relay_options(options))


def decode_options(text: str) -> dict[str, Any]:
    """Return keyword arguments for ``Producer.publish``. A row that another program wrote cannot set the relay's."""
    return _without_relay_options(json.loads(text))


def encode_queue(queue: Queue) -> str:
    return _encode(queue.as_dict(recurse=True))


def decode_queue(text: str) -> Queue:
    fields = _with_exchange(json.loads(text))
    fields["bindings"] = [binding(**_with_exchange(item)) for item in fields["bindings"]]
    return Queue(**fields)


def _without_relay_options(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name not in _SET_BY_RELAY}


def _with_exchange(fields: dict[str, Any]) -> dict[str, Any]:
    exchange = fields["exchange"]
    return fields | {"exchange": Exchange(**exchange) if exchange else None}


def _encode(value: object) -> str:
    text: str = json.dumps(value, ensure_ascii=False, separators=(",", ":"))  # An event's headers have a size limit.
    return text
