"""Skipping the event that holds up its key: it is discarded, whatever its state, and what waited behind it goes on."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import Connection, or_, select, text, update

from pillarbox.db import clock
from pillarbox.db.schema import outbox_parked, outbox_replay, sanitize_text
from pillarbox.ops.sql import holds
from pillarbox.ops.sql.replay import DISCARDED, check_name
from pillarbox.relay.store import OrderingKey


def skip(connection: Connection, ordering_keys: Sequence[OrderingKey], *, by: str, reason: str) -> int:
    """Discard the heads of held keys in the connection's transaction; returns how many holds go on.

    A head that fails or is being sent at this moment is discarded too, and stays so when it fails once more: when the
    broker confirms it all the same, its receipt says so. ConfigError (PB-001) when ``by`` is empty or too long.
    """
    check_name(by)
    heads = holds.lock(connection, ordering_keys)
    ours = {ordering_key: head for ordering_key, head in sorted(heads.items()) if ordering_key in set(ordering_keys)}
    for ordering_key, head in ours.items():
        _discard_head(connection, ordering_key, head, by, DISCARDED + reason)
    return holds.drain(connection, ours)


def _discard_head(connection: Connection, ordering_key: OrderingKey, head: int, by: str, reason: str) -> None:
    parked = outbox_parked.c
    this = (
        parked.partition_no == ordering_key.partition_no,
        parked.key_hash == ordering_key.key_hash,
        parked.id == head,
        or_(
            parked.destination_hash == ordering_key.destination_hash, parked.destination_hash == 0
        ),  # 0: parked by a relay that did not need to know
        parked.state.in_(("DEAD", "RETRY", "HELD")),
    )
    found = connection.execute(
        select(parked.id, parked.destination_no, parked.attempts, parked.error).where(*this).with_for_update()
    ).all()
    if not found:
        return
    now = text(clock.now(connection))
    who = {"replayed_by": sanitize_text(by), "reason": sanitize_text(reason)}
    connection.execute(outbox_replay.insert().values(replayed_at=now, **who), [dict(row._mapping) for row in found])
    connection.execute(
        update(outbox_parked)
        .where(*this)
        .values(state="DISCARDED", due_at=None, destination_hash=ordering_key.destination_hash)
    )
