"""List, retry, release and skip holds.

The functions work on the relay's holds. With the argument `consumer`, they work on that consumer's holds instead.
`destination` is then a topic or queue that the consumer reads, and the database must be that of its inbox. Every
action needs `by` and `reason`, for the audit log.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.queries.audit_log import Action
from pillarbox.db.raw_sql import chunked
from pillarbox.inbox import parking
from pillarbox.ops.sql import consumer_dead_letters, holds
from pillarbox.ops.sql.holds import HeldKey
from pillarbox.ops.sql.repair import check_operator_name, skip_heads
from pillarbox.relay.store import OrderingKey

_HOLDS_PER_TRANSACTION: Final = 400

# What to do with the first event of a consumer's hold, by the hold's mode.
_RETRY: Final[Mapping[str, parking.Action]] = {"backoff": "retry"}
_RELEASE: Final[Mapping[str, parking.Action]] = {"backoff": "retry", "dead": "release"}
_SKIP: Final[Mapping[str, parking.Action]] = {"backoff": "discard", "dead": "discard"}


class HeldPage(NamedTuple):
    """The oldest holds (`keys`), and the total number of holds."""

    keys: list[HeldKey]
    total: int


class ExpectedHold(NamedTuple):
    """A hold as the operator saw it. `release_key` and `skip` do nothing if the hold has changed since then."""

    head_event_id: str | None
    mode: str  # "backoff" (waits for a retry), "dead" (dead letter), "outage" or "drain" (already released)


def list_holds(
    connection: Connection, *, destination: str | None, limit: int, key: str | None = None, consumer: str | None = None
) -> HeldPage:
    """Return the `limit` oldest holds, optionally only those of a destination or those that block a key."""
    if consumer is not None:
        hashes = consumer_dead_letters.find_holds(connection, consumer, destination, key)
        return HeldPage(consumer_dead_letters.read_holds(connection, consumer, hashes[:limit]), len(hashes))
    oldest = holds.read_holds(connection, destination, limit, key)
    return HeldPage(oldest, holds.count_holds(connection, destination, key))


def release_key(
    transactions: Transactions,
    key: str,
    destination: str | None,
    *,
    by: str,
    reason: str,
    expected: ExpectedHold | None = None,
    consumer: str | None = None,
) -> int:
    """Release the holds on a key and return their number.

    An event that waits for a retry is retried now. A dead letter that blocked the key remains a dead letter.
    """
    if consumer is not None:
        return _act_on_heads(transactions, consumer, destination, key, _RELEASE, parking.Operator(by, reason), expected)
    action = _audit_action("release", key, destination, by, reason)
    return transactions.write(lambda conn: _release(conn, _find_holds(conn, key, destination, expected), action))


def release_destination(
    transactions: Transactions, destination: str, *, by: str, reason: str, consumer: str | None = None
) -> int:
    """Release the holds on a destination and on all its keys, and return their number."""
    if consumer is not None:
        return _act_on_heads(transactions, consumer, destination, None, _RELEASE, parking.Operator(by, reason))
    keys = transactions.read(partial(holds.find_by_destination, destination=destination))
    release = partial(_release, action=_audit_action("release", None, destination, by, reason))
    return sum(transactions.write(partial(release, keys=batch)) for batch in chunked(keys, _HOLDS_PER_TRANSACTION))


def retry(
    transactions: Transactions,
    key: str | None,
    destination: str | None,
    *,
    by: str,
    reason: str,
    consumer: str | None = None,
) -> int:
    """Make the retries of a key (None: of all keys) due now, and return their number. Dead letters are unchanged."""
    if consumer is not None:
        return _act_on_heads(transactions, consumer, destination, key, _RETRY, parking.Operator(by, reason))
    action = _audit_action("retry", key, destination, by, reason)

    def release_retrying(connection: Connection, keys: Sequence[OrderingKey]) -> int:
        holds.lock(connection, keys)  # Check again under the lock, because a head may have become a dead letter.
        retrying = {*holds.find_retrying(connection, destination, key, among=keys)} & {*keys}
        return _release(connection, sorted(retrying), action)

    keys = transactions.read(partial(holds.find_retrying, destination=destination, key=key))
    batches = chunked(keys, _HOLDS_PER_TRANSACTION)
    return sum(transactions.write(partial(release_retrying, keys=batch)) for batch in batches)


def skip(
    transactions: Transactions,
    key: str,
    destination: str | None,
    *,
    by: str,
    reason: str,
    expected: ExpectedHold | None = None,
    consumer: str | None = None,
) -> int:
    """Discard the event that blocks a key, and release the events behind it. Return the number of holds released."""
    if consumer is not None:
        return _act_on_heads(transactions, consumer, destination, key, _SKIP, parking.Operator(by, reason), expected)
    return transactions.write(
        lambda conn: skip_heads(conn, _find_holds(conn, key, destination, expected), by=by, reason=reason)
    )


def _find_holds(
    connection: Connection, key: str, destination: str | None, expected: ExpectedHold | None
) -> list[OrderingKey]:
    """Return the holds on a key, or an empty list if they differ from `expected`."""
    keys = holds.find_by_key(connection, key, destination)
    if expected is None:
        return keys
    holds.lock(connection, keys)
    current = [(hold.head_event_id, hold.mode) for hold in holds.read_holds_on_key(connection, key, destination)]
    return keys if current == [expected] else []


def _audit_action(name: str, key: str | None, destination: str | None, by: str, reason: str) -> Action:
    check_operator_name(by)
    return Action(name, key or destination or "", by, reason, event_key=key)


def _release(connection: Connection, keys: Sequence[OrderingKey], action: Action) -> int:
    # `lock` also returns the holds on the keys' whole destinations. Release only the holds that are listed in `keys`.
    if count := holds.release(connection, holds.lock(connection, keys).keys() & keys):
        action.record(connection, count)
    return count


def _act_on_heads(
    transactions: Transactions,
    consumer: str,
    source: str | None,
    key: str | None,
    actions: Mapping[str, parking.Action],
    by: parking.Operator,
    expected: ExpectedHold | None = None,
) -> int:
    """Apply `actions` to the first events of a consumer's holds, and return the number of events changed."""
    check_operator_name(by.name)

    def act(connection: Connection, batch: Sequence[HeldKey], hashes: Sequence[int]) -> int:
        parking.lock_holds(connection, consumer, hashes)
        # Comparing with the earlier read makes this idempotent. A repeated skip must not discard the next event.
        seen = {ExpectedHold(hold.head_event_id, hold.mode) for hold in batch}
        current = {ExpectedHold(hold.head_event_id, hold.mode) for hold in read_holds(connection, hashes=hashes)}
        heads = [head for head in seen & current if expected in (None, head)]
        return sum(
            len(
                parking.act(
                    connection, consumer, [str(head.head_event_id) for head in heads if head.mode == mode], action, by
                )
            )
            for mode, action in actions.items()
        )

    read_holds = partial(consumer_dead_letters.read_holds, consumer=consumer)
    all_hashes = transactions.read(partial(consumer_dead_letters.find_holds, consumer=consumer, source=source, key=key))
    changed = 0
    for hashes in chunked(all_hashes, _HOLDS_PER_TRANSACTION):
        batch = transactions.read(partial(read_holds, hashes=hashes))
        changed += transactions.write(partial(act, batch=batch, hashes=hashes))
    return changed
