"""Adding events in the caller's transaction, with guards that keep them from committing separately."""

from pillarbox.outbox.drafts import Routes
from pillarbox.outbox.outbox import AsyncOutbox, Outbox, Queued

__all__ = ["AsyncOutbox", "Outbox", "Queued", "Routes"]
