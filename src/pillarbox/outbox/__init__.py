"""``add`` in the caller's transaction: :class:`Outbox` and :class:`AsyncOutbox`."""

from pillarbox.outbox.drafts import Routes
from pillarbox.outbox.outbox import AsyncOutbox, Outbox, Queued

__all__ = ["AsyncOutbox", "Outbox", "Queued", "Routes"]
