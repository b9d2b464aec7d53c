"""Replay the dead letters that could not be parsed until the application added or corrected its message parser.

Such a message was parked without its real ID and key. If it ran from there, it could run twice or beside another event
of its key. It is therefore parked again as a new event, which the usual checks apply to.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from sqlalchemy import Connection

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.error_reporting import describe_database_error
from pillarbox.core.consumer.handling.decoding import MalformedMessageError
from pillarbox.core.consumer.handling.inbox_connection import InboxConnection
from pillarbox.core.consumer.handling.parsing import MessageParser
from pillarbox.core.inbox.claims import Claimant, ClaimedHold, ParkedEvent, Release
from pillarbox.core.inbox.parking import NewEvent, hash_event_id, hash_key, park
from pillarbox.db.dialects import dialect_of
from pillarbox.db.raw_sql import execute
from pillarbox.events.foreign import is_unparsed
from pillarbox.events.ids import read_event_id
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")


def park_parsed_messages(
    holds: Sequence[ClaimedHold], parser: MessageParser, claimant: Claimant, inbox: InboxConnection
) -> list[ClaimedHold]:
    """Replace the messages that can now be parsed, and release their holds. Return the holds that are still claimed."""
    remaining = []
    for hold in holds:
        events = {parked.event_id: event for parked in hold.events if (event := _parse(parked, parser))}
        if not events:
            remaining.append(hold)
            continue
        try:
            inbox.write(partial(_replace, claimant=claimant, key_hash=hold.key_hash, events=events))
        except Exception as error:  # noqa: BLE001 - a worker schedules a retry of the hold
            template = "consumer %s: could not store %d replayed messages under their event IDs: %s"
            _log.warning(template, claimant.consumer, len(events), describe_database_error(error))
            remaining.append(hold)
    return remaining


def _parse(parked: ParkedEvent, parser: MessageParser) -> NewEvent | None:
    if parked.is_recorded or not is_unparsed(parked.headers):
        return None
    try:
        parsed = parser.parse(IncomingMessage(parked.source, parked.headers, parked.body, parked.key, None, True))
    except MalformedMessageError:  # A worker reports the error, and makes the message a dead letter again.
        return None
    event_id = read_event_id(parsed.headers)
    key_hash = hash_event_id(event_id) if parsed.key is None else hash_key(parked.source, parsed.key)
    return NewEvent(key_hash, event_id, parked.source, parked.origin, parsed.key, parsed.headers, parked.body)


def _replace(connection: Connection, claimant: Claimant, key_hash: int, events: dict[str, NewEvent]) -> None:
    claimant.release(connection, [Release(key_hash, finished=[*events])])
    park(connection, claimant.consumer, [*events.values()])
    sql = (
        "INSERT INTO pillarbox_inbox_repair (consumer, event_id, action, acted_at, acted_by, reason, attempts, error)"
        f" VALUES (?, ?, 'rename', {dialect_of(connection).now}, 'pillarbox', ?, 0, '')"
    )
    for old_id, event in events.items():  # A replay with --canary follows the event to its new ID.
        execute(connection, sql, claimant.consumer, old_id, event.event_id)
