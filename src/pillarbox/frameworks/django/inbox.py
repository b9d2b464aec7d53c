"""Deduplicate events that arrive without a Pillarbox consumer, for example in a webhook or a task."""

from __future__ import annotations

from uuid import UUID

from django.db import transaction
from django.http import HttpRequest

from pillarbox.core.inbox.deduplication import Inbox
from pillarbox.core.inbox.webhooks import Webhook, WebhookReceiver
from pillarbox.frameworks.django import conf
from pillarbox.frameworks.django.transactions import borrow_connection, require_atomic

__all__ = ["once", "receive_webhook"]


def once(consumer: str, event_id: UUID | str, *, using: conf.Using = None) -> bool:
    """Record an event in the inbox as part of the current ``atomic`` block, unless it is a duplicate.

    Args:
        consumer: The name under which the inbox record is stored.
        event_id: The event's unique ID.
        using: A database alias. You can also pass a model or an instance, and Django's database routers choose its
            database. Defaults to the database of Pillarbox's app.

    Returns:
        True if the event is new and you should process it, or False if this consumer has already processed it.

    Raises:
        OutsideAtomicError: The call is outside ``transaction.atomic()`` (PB-020).
        ReservedInboxRecordError: A handler passed its own event's ID and the name of a consumer (PB-063).

    Example:
        In a webhook view:

            with transaction.atomic():
                if inbox.once("payments", request.headers["Event-Id"]):
                    Payment.objects.create(order_id=order_id)
    """
    alias = require_atomic(using, "inbox.once()").alias
    with transaction.mark_for_rollback_on_error(alias), borrow_connection(alias) as connection:
        return Inbox(consumer).once(connection, event_id)


def receive_webhook(receiver: WebhookReceiver, request: HttpRequest, *, using: conf.Using = None) -> Webhook | None:
    """Verify a webhook's signature, and record its ID in the inbox as part of the current ``atomic`` block.

    Args:
        receiver: The inbox name and the secret for this sender.
        request: The view's request.
        using: The database, as for `once`.

    Returns:
        The webhook if it is new, or None if it is a duplicate.

    Raises:
        InvalidWebhookError: The verification failed, so nothing was recorded. Respond with 401 (PB-180).
        OutsideAtomicError: The call is outside ``transaction.atomic()`` (PB-020).

    Example:
        with transaction.atomic():
            if webhook := inbox.receive_webhook(receiver, request):
                Shipment.objects.create(order_id=webhook.json()["data"]["id"])
    """
    webhook = receiver.verify(request.headers, request.body)
    is_new = once(receiver.consumer, webhook.id, using=using)
    return webhook if is_new else None
