"""A signed ticket in each form: for this user, this action and exactly what was shown, for half an hour.

No other site can make one, which stops cross-site requests; and any process with the secret can take it.
"""

from __future__ import annotations

import hmac
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from pillarbox.dashboard.messages import Refused
from pillarbox.errors import ConfigError
from pillarbox.i18n import gettext

LASTS: Final = 1_800


@dataclass(frozen=True, slots=True)
class Ticket:
    """``turn`` is the id that the action gets in the audit log: a ticket works once."""

    turn: str
    what: str
    count: int
    data: Any


class Tickets:
    def __init__(self, secret: str, now: Callable[[], float] = time.time) -> None:
        if not isinstance(secret, str) or len(secret) < 16:
            fix = "Give all its processes the same secret, made by secrets.token_hex()."
            raise ConfigError("The page's secret needs 16 characters or more.", fix=fix)
        self._key = hmac.digest(secret.encode(), b"pillarbox.dashboard.tickets", "sha256")
        self._now = now

    def sign(self, ticket: Ticket, *scope: str) -> str:
        body = urlsafe_b64encode(msgspec.json.encode((self._now() + LASTS, ticket))).decode()
        return f"{body}.{self._signature(body, scope)}"

    def check(self, signed: str, *scope: str) -> Ticket:
        body, _, signature = signed.partition(".")
        if not hmac.compare_digest(signature.encode(), self._signature(body, scope).encode()):
            raise Refused(403, gettext("This form was not made for you by this page. Nothing was changed."))
        until, ticket = msgspec.json.decode(urlsafe_b64decode(body), type=tuple[float, Ticket])
        if self._now() > until:
            raise Refused(403, gettext("This form is more than half an hour old. Nothing was changed."))
        return ticket

    def _signature(self, body: str, scope: tuple[str, ...]) -> str:
        return hmac.digest(self._key, msgspec.json.encode([body, *scope]), "sha256").hex()
