"""Apply each event once: deduplication in the database, and calls to external services.

``Inbox`` records an event's ID in the same transaction as the changes that the event causes. A ``Consumer`` does this
automatically; use ``WebhookReceiver`` for webhooks, and ``Inbox`` for events that arrive in another way. ``Effects``
covers work that a database cannot roll back, such as payments and emails.
"""

from pillarbox.inbox.deduplication import AsyncInbox, Inbox
from pillarbox.inbox.effect_calls import MANUAL, SAME_KEY, InDoubt, Lookup
from pillarbox.inbox.effects import Effects, Steps
from pillarbox.inbox.webhooks import Webhook, WebhookReceiver

__all__ = [
    "MANUAL",
    "SAME_KEY",
    "AsyncInbox",
    "Effects",
    "InDoubt",
    "Inbox",
    "Lookup",
    "Steps",
    "Webhook",
    "WebhookReceiver",
]
