"""Add events in the caller's transaction, and check that they commit together with the caller's data."""

from pillarbox.core.outbox.cancel import CancelResult
from pillarbox.core.outbox.drafts import Routes
from pillarbox.core.outbox.outbox import AsyncOutbox, Outbox, Queued

__all__ = ["AsyncOutbox", "CancelResult", "Outbox", "Queued", "Routes"]
