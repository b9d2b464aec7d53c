"""A handler without a transaction that has succeeded is not run again because another handler or event fails.

Each job collects the IDs of such handlers, and they are skipped when the job runs again. If the event is parked, the
IDs are stored with it, so they also apply in other processes and after a replay. A handler with a transaction is never
skipped, because a failure rolls back its writes.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from sqlalchemy import Connection

from pillarbox.core.consumer.jobs import Job
from pillarbox.db.raw_sql import encode_json, execute


def identify_handlers(functions: Sequence[Callable[..., object]]) -> list[str]:
    """Return an ID for each handler of one event type: its module and qualified name.

    Handlers with equal names get IDs that are valid only in this process. Their positions would not be safe IDs:
    another process may register them in another order, and would then skip the handler that has failed.

    >>> identify_handlers([secrets.token_hex, partial(secrets.token_bytes, 1)])
    ['secrets.token_hex', 'secrets.token_bytes']
    """
    names = [_full_name(function) for function in functions]
    return [name if names.count(name) == 1 else f"{name}#{secrets.token_hex(8)}" for name in names]


def _full_name(function: Callable[..., object]) -> str:
    if isinstance(function, partial):
        return _full_name(function.func)
    named = function if hasattr(function, "__qualname__") else type(function)
    return f"{named.__module__}.{named.__qualname__}"


def store_succeeded_handlers(connection: Connection, consumer: str, jobs: Iterable[Job]) -> None:
    """Store the new IDs of parked jobs, in the transaction that has locked their holds."""
    sql = "UPDATE pillarbox_inbox_parked SET succeeded_handlers = ? WHERE event_id = ? AND consumer = ?"
    for job in jobs:
        stored_ids = job.parked.succeeded_handlers if job.parked else ()
        if job.succeeded_handlers.difference(stored_ids):
            execute(connection, sql, encode_json(sorted(job.succeeded_handlers)), job.event_id, consumer)
