"""Receive webhooks: verify the Standard Webhooks signature, and skip duplicates with the inbox."""

from __future__ import annotations

import hmac
import json
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from pillarbox.core.inbox.deduplication import AsyncInbox, Inbox
from pillarbox.db.application.sessions import AsyncTarget, Target
from pillarbox.errors import InvalidWebhookError
from pillarbox.events.ids import storable_id
from pillarbox.events.webhook_signing import decode_secrets, sign

_TOLERANCE_SECONDS: Final = 300
"""How far a signature's timestamp may be from the local time. An intercepted request is useless after that."""

_MAX_HEADER_LENGTH: Final = 4_096
_TIMESTAMP_DIGITS: Final = 10
_MIN_SECRET_BYTES: Final = 8  # Lower than for sending, because the other party has chosen the secret.


@dataclass(frozen=True, slots=True)
class Webhook:
    """A webhook whose signature is valid.

    Attributes:
        id: The webhook's ID, which is the same in every attempt. An ID that the inbox cannot store, such as one of
            more than 100 characters, is replaced by an ID that is derived from it.
        body: The request's body.

    Example:
        >>> Webhook("msg_1", b'{"type": "order.paid", "data": {"id": 7}}').json()["data"]
        {'id': 7}
    """

    id: str
    body: bytes = field(repr=False)

    def json(self) -> Any:
        """Parse the body.

        Returns:
            The JSON value. Pillarbox sends an object with ``type``, ``timestamp``, ``schemaVersion`` and ``data``.

        Raises:
            InvalidWebhookError: The body is not JSON (PB-180).
        """
        try:
            return json.loads(self.body)
        except (ValueError, RecursionError) as error:
            raise InvalidWebhookError("The webhook's body is not JSON.", fix="Read `webhook.body` instead.") from error


class WebhookReceiver:
    """Verifies webhooks from one sender, and skips duplicates. It works with any web framework.

    The sender can be Pillarbox or any other service that signs with a ``whsec_`` secret according to Standard Webhooks.
    The header names of Svix (``svix-id`` and so on) are accepted too. Asymmetric signatures are not supported.

    Args:
        consumer: The name under which the inbox records are stored, up to 100 characters. Use a different name for
            each sender, because two senders can use the same ID.
        secret: The ``whsec_`` secret. While you rotate it, pass the old and the new one, separated by a space.

    Raises:
        ConfigError: The secret is empty or malformed (PB-001).
        InvalidEventError: The name is empty or too long (PB-010).

    Example:
        receiver = WebhookReceiver("shop", os.environ["SHOP_WEBHOOK_SECRET"])
        with Session(engine) as session, session.begin():
            if webhook := receiver.receive(session, request.headers, request.get_data()):
                session.add(Shipment(order_id=webhook.json()["data"]["id"]))
    """

    def __init__(self, consumer: str, secret: str) -> None:
        self._inbox = Inbox(consumer)
        self._async_inbox = AsyncInbox(consumer)
        self.consumer = self._inbox.consumer
        self._keys = decode_secrets(secret, f"the webhook receiver {consumer!r}", min_bytes=_MIN_SECRET_BYTES)

    def verify(self, headers: Mapping[str, str], body: bytes) -> Webhook:
        """Check a request's signature and timestamp, without using the inbox.

        Args:
            headers: The request's headers. Their names can be in any case.
            body: The request's body exactly as it arrived. JSON that was parsed and encoded again does not match.

        Returns:
            The verified webhook.

        Raises:
            InvalidWebhookError: No signature matches, the timestamp is more than 5 minutes off, or the ID contains a
                dot followed by a timestamp (PB-180).
        """
        if not isinstance(body, bytes | bytearray):
            raise TypeError(f"Pass the request's raw body as bytes, not as {type(body).__name__}.")

        by_name = {name.lower(): value for name, value in headers.items()}
        prefix = "svix" if "webhook-id" not in by_name and "svix-id" in by_name else "webhook"
        webhook_id = _read_header(by_name, f"{prefix}-id")
        timestamp = _read_header(by_name, f"{prefix}-timestamp")
        signatures = _read_header(by_name, f"{prefix}-signature")

        # The signed text is ID.TIMESTAMP.BODY. If a body starts with a timestamp and a dot, the same signature is also
        # valid for the new ID "ID.TIMESTAMP" and the rest of the body.
        if any(part.isdecimal() and len(part) >= _TIMESTAMP_DIGITS for part in webhook_id.split(".")[1:]):
            raise InvalidWebhookError(
                "The webhook's ID contains a dot followed by a timestamp, so the request may be a replay.",
                fix="The sender must use IDs without dots, as Standard Webhooks requires.",
            )

        expected = sign(self._keys, webhook_id, timestamp, body)
        if not any(hmac.compare_digest(ours, theirs) for ours in expected for theirs in signatures.split()):
            raise InvalidWebhookError("No signature of the webhook matches.")

        is_number = timestamp.isdecimal() and len(timestamp) <= 20
        if not is_number or abs(time.time() - int(timestamp)) > _TOLERANCE_SECONDS:
            raise InvalidWebhookError(
                f"The webhook's timestamp is not within {_TOLERANCE_SECONDS} s of the current time.",
                fix="Synchronize the clocks of the sender and the receiver.",
            )

        return Webhook(storable_id(webhook_id), bytes(body))

    def receive(self, session: Target, headers: Mapping[str, str], body: bytes) -> Webhook | None:
        """Verify a request, and record its ID in the session's transaction.

        Respond with a 2xx status after the transaction has committed, also for a duplicate.

        Args:
            session: The session or connection that applies the webhook, as for `Inbox.once`.
            headers: The request's headers.
            body: The request's body exactly as it arrived.

        Returns:
            The webhook if it is new, or None if it is a duplicate.

        Raises:
            InvalidWebhookError: The verification failed, so nothing was recorded. Respond with 401 (PB-180).
            PillarboxError: The same errors as `Inbox.once`.
        """
        webhook = self.verify(headers, body)
        return webhook if self._inbox.once(session, webhook.id) else None

    async def receive_async(self, session: AsyncTarget, headers: Mapping[str, str], body: bytes) -> Webhook | None:
        """Like `receive`, for an async session or connection.

        Args:
            session: The async session or connection that applies the webhook.
            headers: The request's headers.
            body: The request's body exactly as it arrived.

        Returns:
            The webhook if it is new, or None if it is a duplicate.

        Raises:
            PillarboxError: The same errors as `receive`.
        """
        webhook = self.verify(headers, body)
        return webhook if await self._async_inbox.once(session, webhook.id) else None


def _read_header(headers: Mapping[str, str], name: str) -> str:
    value = headers.get(name, "")
    if not 0 < len(value) <= _MAX_HEADER_LENGTH or not value.isascii():
        raise InvalidWebhookError(
            f"The header {name} is missing or malformed.", fix="Check that the sender uses Standard Webhooks."
        )
    return value
