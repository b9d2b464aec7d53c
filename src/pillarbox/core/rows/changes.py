"""Call ``to_event`` for a row, and derive what the ledger stores about it."""

from __future__ import annotations

import base64
import json
import unicodedata
from dataclasses import replace
from operator import attrgetter
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from pillarbox.core.outbox.drafts import MAX_TRANSACTION_BYTES, Draft, SizeLimits
from pillarbox.core.rows.publication import PRIMARY_KEY, Publication, RowDatabase
from pillarbox.core.rows.sql.tables import Entry
from pillarbox.db.migrations.triggers import digest
from pillarbox.errors import UnpublishableWriteError
from pillarbox.events.destination import Destination
from pillarbox.events.event import Event, as_event, get_event_type
from pillarbox.events.types import find_aggregate

_REMOVE_KEY: Final = 'Remove Event(key=...). If the copy uses the primary key, you can declare key="pk" instead.'
_NO_LIMITS: Final = SizeLimits(MAX_TRANSACTION_BYTES, None, MAX_TRANSACTION_BYTES)
_PLAIN_LETTERS: Final = str.maketrans(  # MySQL takes these for accents, but Unicode does not decompose them.
    {"æ": "ae", "ð": "d", "đ": "d", "ħ": "h", "ł": "l", "ø": "o", "œ": "oe", "·": None}
)


class Change(NamedTuple):
    """An event to add, and the row's new entry. A deletion has the old one.

    ``to`` defaults to the type's route. ``removes`` is the hash of the public ID that the event deletes from the copy.
    """

    key: str
    event: Event[Any]
    entry: Entry
    to: tuple[Destination, ...] | None = None
    removes: str | None = None


class RowEvents:
    """Builds the events of one publication's rows."""

    def __init__(self, database: RowDatabase, publication: Publication) -> None:
        self._drafter = database.drafter
        self._publication = publication
        self._declaration = publication.declaration

    def build(self, key: str, row: Any) -> Change | None:
        """Return the row's event, or None if its declared key is empty."""
        attribute, to_event, read = self._declaration.key, self._declaration.to_event, self._publication.read
        if attribute is None:
            event = self._to_event(key, read(row, to_event, False))
            return Change(key, event, Entry(self._hash_contents(event), ""))

        is_primary_key = attribute == PRIMARY_KEY
        value = None if is_primary_key else read(row, attrgetter(attribute))
        if value in (None, "") and not is_primary_key:
            return None

        events = read(row, to_event, False), read(row, to_event, True)
        is_primary_key |= attribute in self._publication.key_attributes and not isinstance(value, str)
        if not is_primary_key:  # Text can change its case, so a text primary key counts as a public ID too.
            return self._build_with_public_id(key, value, *events)

        event, deletion = (self._to_event(key, each) for each in events)
        return Change(key, event, Entry(self._hash_contents(event), "", json.dumps(self._encode(deletion))))

    def _build_with_public_id(self, key: str, value: object, *returned: object) -> Change:
        """Order the row's event and its deletion by the ID."""
        attribute = self._declaration.key
        if not isinstance(value, str | int | UUID):
            raise UnpublishableWriteError(
                f"Its {attribute} is a {type(value).__name__}.",
                fix="As the key, name a column or a property that has text, an integer or a UUID.",
            )

        public_id = str(value)
        ordering_key = fold(public_id)
        event, deletion = map(_wrap, returned)
        if any(each.key is not None and fold(str(each.key)) != ordering_key for each in (event, deletion)):
            raise UnpublishableWriteError(f"Its ordering key must be its {attribute}.", fix=_REMOVE_KEY)

        stored = self._encode(replace(deletion, key=ordering_key)) | {"public_id": public_id}
        if deletion.key == public_id != ordering_key and not _names_id(stored):
            stored["key"] = ordering_key = public_id  # The consumer can learn the ID only from the ordering key.

        event, deletion = replace(event, key=ordering_key), replace(deletion, key=ordering_key)
        entry = Entry(self._hash_contents(event), "", json.dumps(stored))
        if entry.digest == self._hash_contents(deletion):  # The row is hidden.
            return Change(key, event, entry, removes=self._hash_id(public_id))
        return Change(key, event, entry._replace(id_digest=self._hash_id(public_id)))

    def build_deletion(self, key: Any, entry: Entry | None) -> list[Change]:
        """Return the deletion, or nothing if only an earlier event could tell what to delete, and there is none."""
        if entry is None and (self._declaration.key or self._publication.shares_table):
            return []
        if entry is None or entry.deletion is None:
            return [Change(str(key), self._to_event(key, self._publication.describe_deleted(key)), Entry("", ""))]

        stored = json.loads(entry.deletion)
        stored.pop("public_id", None)
        payload = base64.b64decode(stored.pop("payload"))
        to = tuple(Destination(*destination) for destination in stored.pop("to"))
        aggregate = stored.pop("aggregate")
        event = Event(payload, aggregate=aggregate and tuple(aggregate), **stored)
        return [Change(str(key), event, entry, to, removes=event.key and self._hash_id(event.key))]

    def _to_event(self, key: Any, returned: object) -> Event[Any]:
        ordering_key = f"{self._publication.name}:{key}"
        if returned is not None and not isinstance(returned, Event) and not self._publication.ORDERS_BY_AGGREGATE:
            return Event(returned, key=ordering_key)

        event = _wrap(returned)
        has_aggregate = event.aggregate or find_aggregate(type(event.payload))
        if event.key is not None or (has_aggregate and self._publication.ORDERS_BY_AGGREGATE):
            return event
        return replace(event, key=ordering_key)

    def _draft(self, event: Event[Any]) -> Draft:
        return self._drafter.drafts([event], None, _NO_LIMITS)[0]

    def _encode(self, event: Event[Any]) -> dict[str, Any]:
        """Return a deletion as the ledger stores it."""
        draft = self._draft(event)
        message = draft.message
        return {
            "payload": base64.b64encode(message.payload).decode(),
            "to": [(message.destination, message.routing_key), *draft.other_destinations],
            "aggregate": message.aggregate_type and (message.aggregate_type, message.aggregate_id),
            "type": message.event_type,
            "version": message.schema_version,
            "content_type": message.content_type,
            "key": message.key,
            "headers": dict(event.headers or {}),
            "ordered": event.ordered,
        }

    def _hash_id(self, public_id: str) -> str:
        return digest((self._publication.name, fold(public_id)))

    def _hash_contents(self, event: Event[Any]) -> str:
        """Hash everything that a consumer gets, except the event's ID and time."""
        try:  # This takes a tenth of the time of a draft, which `add` creates anyway.
            payload = msgspec.json.encode(event.payload, order="deterministic")
        except TypeError:  # Such as a Pydantic model or a Protobuf message.
            payload = self._draft(event).message.payload

        if len(payload) > self._drafter.max_payload_bytes:
            self._draft(event)  # This fails the row. In `add`, it would fail the whole batch.

        headers = event.headers and sorted(event.headers.items())
        return digest((*get_event_type(event), event.aggregate, event.key, headers, payload))


def has_other_id(old: Entry, new: Entry) -> bool:
    """Return True if the row has another public ID than in its last event.

    An entry from before the key was declared has no ID. Then any difference between the deletions may be one.
    """
    if old.deletion is None or new.deletion is None or old.deletion == new.deletion:
        return False

    before, after = json.loads(old.deletion), json.loads(new.deletion)
    if "public_id" not in after:
        return False
    if "public_id" in before:
        return bool(before["public_id"] != after["public_id"])
    parts = ("payload", "aggregate", "headers") if _names_id(after) else ("payload", "key")
    return any(before[part] != after[part] for part in parts)


def fold(public_id: str) -> str:
    """Return the same text for IDs that differ only in case, accents or final spaces.

    >>> fold("Crème-Ø "), fold("creme-o")
    ('creme-o', 'creme-o')
    """
    if not public_id.isascii():
        decomposed = unicodedata.normalize("NFKD", public_id.upper().casefold())
        letters = "".join(each for each in decomposed if not unicodedata.combining(each))
        public_id = unicodedata.normalize("NFC", letters.translate(_PLAIN_LETTERS))
    return public_id.lower().rstrip(" ") or " "


def _names_id(stored: dict[str, Any]) -> bool:
    """Return True if a stored deletion has its public ID anywhere but in its ordering key."""
    others = [*(stored["aggregate"] or ()), *stored["headers"].values()]
    public_id = stored["public_id"]
    encoded = msgspec.json.encode(public_id) if "json" in stored["content_type"] else public_id.encode()
    return public_id in others or encoded in base64.b64decode(stored["payload"])


def _wrap(returned: object) -> Event[Any]:
    if returned is None:
        raise UnpublishableWriteError(
            "to_event returned None.",
            fix="Return an event for every row. For a row that others must not have, return its deletion event.",
        )
    return as_event(returned)
