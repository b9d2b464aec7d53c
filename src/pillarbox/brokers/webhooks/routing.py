"""Passes the messages for ``webhook:NAME`` destinations to their endpoints, and all others to the broker."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from pillarbox.brokers.publishing import Outcome, Publisher
from pillarbox.brokers.registry import explain_missing_module
from pillarbox.brokers.router import Router
from pillarbox.brokers.webhooks import NOT_CONFIGURED
from pillarbox.events.message import Message
from pillarbox.events.webhook_signing import is_webhook

if TYPE_CHECKING:
    from pillarbox.brokers.webhooks.publisher import WebhookPublisher
    from pillarbox.config.models import WebhookConfig

_get_destination: Final = attrgetter("destination")


def make_webhook_publisher(endpoints: Mapping[str, WebhookConfig], timeout: float) -> WebhookPublisher | None:
    """Return a publisher for the endpoints, or None if there are none. Nothing connects yet.

    Raises:
        ConfigError: A URL or a secret is invalid (PB-001).
        MissingDependencyError: ``pillarbox[webhooks]`` is not installed (PB-003).
    """
    if not endpoints:
        return None
    with explain_missing_module("aiohttp", "The `webhooks` setting", "pillarbox[webhooks]"):
        from pillarbox.brokers.webhooks.publisher import WebhookPublisher
    return WebhookPublisher(endpoints, timeout=timeout)


def route_webhooks(broker: Publisher, endpoints: Mapping[str, WebhookConfig], timeout: float) -> Router:
    """Combine the outbox's broker with its webhook endpoints. See `make_webhook_publisher` for the errors.

    Relays do this even if they have no endpoints. Otherwise a relay with outdated settings would publish a webhook to a
    topic called ``webhook:NAME``, and mark it as sent.
    """
    return Router(broker, make_webhook_publisher(endpoints, timeout) or _NoEndpoints(), _find_webhooks)


def _find_webhooks(messages: Sequence[Message]) -> list[int]:
    if not any(map(is_webhook, set(map(_get_destination, messages)))):  # The usual case, without a loop over the batch.
        return []
    return [index for index, message in enumerate(messages) if is_webhook(message.destination)]


class _NoEndpoints(Publisher):
    """Rejects every webhook. Unlike `WebhookPublisher`, it does not need the ``webhooks`` extra."""

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        return [NOT_CONFIGURED] * len(messages)
