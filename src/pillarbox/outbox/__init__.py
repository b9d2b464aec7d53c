"""``add`` in the caller's transaction: :class:`Outbox` and :class:`AsyncOutbox`."""

from .drafts import Routes
from .outbox import AsyncOutbox, Outbox, Queued

__all__ = ["AsyncOutbox", "Outbox", "Queued", "Routes"]
