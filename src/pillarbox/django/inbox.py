"""``inbox.once(consumer, event_id)``: for events that arrive by another way than our consumer, a webhook or a task."""

from __future__ import annotations

from uuid import UUID

from django.db import transaction

from pillarbox.django import conf
from pillarbox.django.transactions import in_atomic, joined
from pillarbox.inbox.inbox import Inbox


def once(consumer: str, event_id: UUID | str, *, using: conf.Using = None) -> bool:
    """True: the event is new to this consumer, and marked in the open ``atomic`` block. False: leave it alone.

    See :meth:`.Inbox.once`. Raises NoTransactionError (PB-020) outside ``atomic``.
    """
    alias = in_atomic(using, "inbox.once()").alias
    with transaction.mark_for_rollback_on_error(alias), joined(alias) as connection:
        return Inbox(consumer).once(connection, event_id)
