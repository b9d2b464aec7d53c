"""Call ``to_event`` for a row, and derive what the ledger stores about it."""

from __future__ import annotations

import base64
import json
import re
from dataclasses import replace
from typing import Any, Final, NamedTuple

import msgspec

from pillarbox.core.outbox.drafts import MAX_TRANSACTION_BYTES, SizeLimits
from pillarbox.core.rows.publication import Publication, RowDatabase
from pillarbox.core.rows.sql.tables import Entry
from pillarbox.db.triggers import digest
from pillarbox.errors import UnpublishableWriteError
from pillarbox.events.destination import Destination
from pillarbox.events.event import Event, as_event, get_event_type
from pillarbox.events.types import find_aggregate
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.rows")

_NO_LIMITS: Final = SizeLimits(MAX_TRANSACTION_BYTES, None, MAX_TRANSACTION_BYTES)
_WORD: Final = re.compile(r"\d+|[^\W\d_]+")
_EMPTY_PAYLOADS: Final = (b"", b"{}", b"null")  # With these, only the ordering key can name the row.

# A `deletion_digest` has 32 digits. It hashes the publication's name, the event's subject, and then its contents.
NAME: Final = slice(0, 6)
SUBJECT: Final = slice(0, 22)  # A subject includes the name.
_CONTENTS: Final = slice(22, 32)


class Change(NamedTuple):
    """An event to add, and the row's new entry. A deletion has the old one. ``to`` defaults to the type's route."""

    key: str
    event: Event[Any]
    entry: Entry
    to: tuple[Destination, ...] | None = None
    is_hidden: bool = False

    def to_entry(self, event_id: str) -> Entry:
        public_id = None if self.is_hidden else self.entry.deletion_digest
        return Entry(self.entry.digest, event_id, self.entry.deletion, public_id)


class RowEvents:
    """Builds the events of one publication's rows."""

    def __init__(self, database: RowDatabase, publication: Publication) -> None:
        self._database = database
        self._publication = publication

    def has_default_key(self, change: Change) -> bool:
        return change.event.key == f"{self._publication.name}:{change.key}"

    def needs_only_key(self, key: Any) -> bool:
        """Return True if a deletion's event can be built without the row. That depends only on the code."""
        try:
            self._publication.describe_deleted(key)
        except Exception as error:  # noqa: BLE001 - If the cause is another one, the call with the whole row fails too.
            log.debug("the deletions of %s are built in advance: %r", self._publication.name, error)
            return False
        return True

    def build(self, key: str, row: Any, *, with_deletion: bool) -> Change:
        event = self._describe(key, row, deleted=False)
        if not with_deletion:
            return Change(key, event, Entry(self._hash_contents(event), ""))

        deletion = self._describe(key, row, deleted=True)
        entry = Entry(self._hash_contents(event), "", *self._encode_deletion(key, deletion))
        return Change(key, event, entry, is_hidden=self._hash_contents(deletion) == entry.digest)

    def build_deletion(self, key: Any, entry: Entry | None) -> list[Change]:
        """Return the deletion, or nothing if it needs the row and the row has had no event."""
        if entry is not None and entry.deletion is not None:
            stored = json.loads(entry.deletion)
            payload = base64.b64decode(stored.pop("payload"))
            to = tuple(Destination(*destination) for destination in stored.pop("to"))
            aggregate = stored.pop("aggregate")
            event = Event(payload, aggregate=aggregate and tuple(aggregate), **stored)
            public_id = self._hash_id(str(key), aggregate and aggregate[1], event.key, payload)
            return [Change(str(key), event, entry._replace(deletion_digest=public_id), to)]

        try:
            returned = self._publication.describe_deleted(key)
        except Exception as error:
            if entry is not None:
                raise
            log.debug("%s %s was deleted before its first event, and has none: %r", self._publication.name, key, error)
            return []

        return [Change(str(key), self._to_event(key, returned), Entry("", ""))]

    def has_other_id(self, key: str, row: Any, old: Entry, new: Entry) -> bool:
        """Return True if the row's deletion event has changed, unless that event names the row by its primary key."""
        if not (old.deletion and old.deletion_digest and new.deletion and new.deletion_digest):
            return False
        if old.digest == new.digest or old.deletion_digest[_CONTENTS] == new.deletion_digest[_CONTENTS]:
            return False

        earlier_reads = self._publication.whole_table_reads
        other, other_digest = self._encode_with_other_key(key, row)
        if other_digest[_CONTENTS] == new.deletion_digest[_CONTENTS]:
            return True

        old_key, new_key = json.loads(old.deletion)["key"], json.loads(new.deletion)["key"]
        is_ordered_by_key = _has_part(new_key, key) and not (other and json.loads(other)["key"] == new_key)
        may_look_up_id = not other or self._publication.whole_table_reads > earlier_reads
        if not is_ordered_by_key and (old_key != new_key or may_look_up_id):
            raise UnpublishableWriteError(
                "Its deletion event or its ordering key has changed, and that event depends on the primary key."
                " A copy may use either.",
                fix=f"If copies use the primary key, order by it, with a key such as '{self._publication.name}:{key}'."
                " Otherwise leave it out of the deletion event, and read the copy's key through a relation instead of"
                " a query.",
            )
        return False

    def has_primary_key(self, key: str, row: Any) -> bool:
        """Return True if the row's deletion event would change with its primary key."""
        _, own = self._encode_deletion(key, self._describe(key, row, deleted=True))
        return self._encode_with_other_key(key, row)[1][_CONTENTS] != own[_CONTENTS]

    def _describe(self, key: str, row: Any, *, deleted: bool) -> Event[Any]:
        return self._to_event(key, self._publication.describe(row, deleted=deleted))

    def _encode_with_other_key(self, key: str, row: Any) -> tuple[str, str]:
        """Return what `_encode_deletion` would return if the row had another primary key, or empty strings."""
        other_key = ("2" if key.endswith("1") else "1").zfill(32)  # This is a small integer, a text and a UUID.
        try:
            with self._publication.replacing_key(row, other_key):
                return self._encode_deletion(other_key, self._describe(other_key, row, deleted=True))
        except self._publication.DATABASE_ERRORS:
            raise
        except Exception as error:  # noqa: BLE001 - The real key has worked, so the event depends on it.
            log.debug("the deletions of %s need a real primary key: %r", self._publication.name, error)
            return "", ""

    def _to_event(self, key: Any, returned: object) -> Event[Any]:
        if returned is None:
            raise UnpublishableWriteError(
                "to_event returned None.",
                fix="Return an event for every row. For a row that others must not have, return its deletion event.",
            )

        ordering_key = f"{self._publication.name}:{key}"
        if not isinstance(returned, Event) and not self._publication.ORDERS_BY_AGGREGATE:
            return Event(returned, key=ordering_key)

        event = as_event(returned)
        has_aggregate = event.aggregate or find_aggregate(type(event.payload))
        if event.key is not None or (has_aggregate and self._publication.ORDERS_BY_AGGREGATE):
            return event
        return replace(event, key=ordering_key)

    def _encode_deletion(self, key: str, event: Event[Any]) -> tuple[str, str]:
        """Return the ``deletion`` and the ``deletion_digest`` of a row's entry."""
        (draft,) = self._database.drafter.drafts([event], None, _NO_LIMITS)
        message = draft.message
        stored = {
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
        return json.dumps(stored), self._hash_id(key, message.aggregate_id, message.key, message.payload)

    def _hash_id(self, key: str, aggregate_id: str | None, ordering_key: str | None, payload: bytes) -> str:
        """Return the ``deletion_digest`` of a row's deletion event."""
        name = self._publication.name
        contents = (aggregate_id, ordering_key if payload in _EMPTY_PAYLOADS else payload)
        subject = (aggregate_id or contents) if ordering_key == f"{name}:{key}" else ordering_key
        return (digest(name)[NAME] + digest((name, subject)))[SUBJECT] + digest(contents)[_CONTENTS]

    def _hash_contents(self, event: Event[Any]) -> str:
        """Hash everything that a consumer gets, except the event's ID and time."""
        try:  # This takes a tenth of the time of a draft, which `add` creates anyway.
            payload = msgspec.json.encode(event.payload, order="deterministic")
        except TypeError:  # Such as a Pydantic model or a Protobuf message.
            payload = self._database.drafter.drafts([event], None, _NO_LIMITS)[0].message.payload

        headers = event.headers and sorted(event.headers.items())
        return digest((*get_event_type(event), event.aggregate, event.key, headers, payload))


def has_several_values(entry: Entry) -> bool:
    """Return True unless the deletion's payload is JSON with at most one plain value that its ordering key lacks."""
    stored = json.loads(entry.deletion or "")
    try:
        payload = json.loads(base64.b64decode(stored["payload"]) or b"{}")
    except ValueError:  # Such as a Protobuf message.
        return True

    values = list(payload.values()) if isinstance(payload, dict) else [] if payload is None else [payload]
    if any(isinstance(value, dict | list) for value in values):
        return True

    texts = [str(value) for value in values]
    if stored["aggregate"] and stored["aggregate"][1] not in texts:
        texts.append(stored["aggregate"][1])

    return sum(not _contains(stored["key"], text) for text in texts) > 1


def _has_part(ordering_key: str | None, key: str) -> bool:
    """Return True if the ordering key has the primary key between separators. A UUID may be without its hyphens.

    >>> _has_part("INV-50", "50"), _has_part("9e50ab", "50")
    (True, False)
    """
    pattern = "-?".join(map(re.escape, key.split("-")))
    return bool(re.search(rf"(?<![^\W_]){pattern}(?![^\W_])", ordering_key or ""))


def _contains(ordering_key: str | None, text: str) -> bool:
    """Return True if the key has the text as whole words and numbers.

    >>> _contains("shop7:a", "7"), _contains("shop17", "7")
    (True, False)
    """
    key_words, words = (" ".join(_WORD.findall(each)) for each in (ordering_key or "", text))
    return f" {words} " in f" {key_words} "
