"""Add the schema registry's IDs to a batch just before it is published."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from operator import attrgetter
from typing import Final

from pillarbox.brokers.publishing import InFlightBatch, Outcome, Rejected, Withheld
from pillarbox.errors import MissingDependencyError, SchemaRegistryUnavailableError, SchemaRejectedError
from pillarbox.events.message import Message
from pillarbox.schemas.payloads import add_schema_id
from pillarbox.schemas.registry import SchemaRegistry
from pillarbox.schemas.stored import STORED_TYPES

_get_content_type: Final = attrgetter("content_type")
_WITHHELD: Final = Withheld("An earlier event with this key has no schema ID.")


def begin_with_schema_ids(
    messages: Sequence[Message],
    unordered: Collection[int],
    registry: SchemaRegistry | None,
    begin: Callable[[Sequence[Message], Collection[int]], InFlightBatch],
) -> InFlightBatch:
    """Pass a batch to ``begin``, except for the events that get no schema ID and the later events of their keys."""
    if STORED_TYPES.isdisjoint(map(_get_content_type, messages)):
        return begin(messages, unordered)
    unordered_indexes = set(unordered)
    ready: list[Message] = []
    ready_unordered: list[int] = []
    failures: dict[int, Outcome] = {}
    blocked_keys: set[tuple[str, str | None]] = set()
    for index, message in enumerate(messages):
        is_ordered = message.key is not None and index not in unordered_indexes
        ordering_key = message.destination, message.key
        result = _WITHHELD if is_ordered and ordering_key in blocked_keys else _convert(message, registry)
        if isinstance(result, Message):
            if index in unordered_indexes:
                ready_unordered.append(len(ready))
            ready.append(result)
        else:
            failures[index] = result
            if is_ordered:
                blocked_keys.add(ordering_key)
    wait_for_ready: InFlightBatch = begin(ready, ready_unordered) if ready else lambda timeout: []

    def wait_for_all(timeout: float) -> list[Outcome] | None:
        if (outcomes := wait_for_ready(timeout)) is None:
            return None
        published = iter(outcomes)
        return [failures[index] if index in failures else next(published) for index in range(len(messages))]

    return wait_for_all


def _convert(message: Message, registry: SchemaRegistry | None) -> Message | Rejected:
    if message.content_type not in STORED_TYPES:
        return message
    try:
        return add_schema_id(message, registry)
    except (SchemaRegistryUnavailableError, MissingDependencyError) as error:
        # No attempt is counted, and the destination's other event types continue.
        return Rejected(str(error), permanent=False, route_wide=True, known_outage=True, cause="schema-registry")
    except SchemaRejectedError as error:
        return Rejected(str(error), permanent=False)
    except Exception as error:  # noqa: BLE001 - Another program may have written the row, and it must not stop the relay.
        return Rejected(f"The payload is not valid {message.content_type}: {error!r:.200}", permanent=True)
