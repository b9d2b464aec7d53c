"""Framework-independent requests and responses, and the signed tokens that protect the forms."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode

import msgspec
from itsdangerous import BadData, URLSafeTimedSerializer

from pillarbox.errors import ConfigError
from pillarbox.ops.dashboard.options import User
from pillarbox.support.text.i18n import gettext

MAX_FORM_BYTES: Final = 512 * 1024  # large, because a form's `Ticket` lists every event that the action affects
FORM_TOKEN_SECONDS: Final = 1_800

BAD_REQUEST: Final = gettext("The request is invalid.")
NOT_FOUND: Final = gettext("This page does not exist.")
INVALID_FORM: Final = gettext("This form is invalid or belongs to another user. Nothing was changed.")

_DEFAULT_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
    " connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
    "Content-Type": "text/html; charset=utf-8",
}


@dataclass(frozen=True, slots=True)
class Request:
    """An HTTP request. `path` is relative to the mount point, and `headers` is looked up by lowercase name."""

    method: str
    path: str
    query: str
    headers: Mapping[str, str]
    user: User | None
    body: bytes = b""


@dataclass(frozen=True, slots=True)
class Response:
    status: int
    body: bytes = b""
    extra_headers: Mapping[str, str] = field(default_factory=dict)

    @property
    def headers(self) -> dict[str, str]:
        return {**_DEFAULT_HEADERS, **self.extra_headers}


class HttpError(Exception):
    """Aborts a request and shows an error page."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


class Fields(dict[str, str]):
    """The fields of a query string or form. A missing field reads as an empty string."""

    @classmethod
    def parse(cls, encoded: str) -> Fields:
        try:
            fields = cls(parse_qsl(encoded, max_num_fields=40))
        except ValueError as error:
            raise HttpError(400, BAD_REQUEST) from error

        for name, value in fields.items():
            is_too_long = len(value) > 2_000 and name != "ticket"
            if "\0" in value or is_too_long:
                raise HttpError(400, BAD_REQUEST)

        return fields

    def __missing__(self, name: str) -> str:
        return ""


def link(screen: str, /, **query: object) -> str:
    """Return a relative link to a dashboard page. It works under any URL prefix and behind any proxy.

    >>> link("events", key="a&b", type=None), link("")
    ('./events?key=a%26b', './')
    """
    encoded = urlencode({name: value for name, value in query.items() if value not in (None, "")})
    return f"./{screen}?{encoded}" if encoded else f"./{screen}"


def redirect(location: str) -> Response:
    return Response(303, extra_headers={"Location": location})


@dataclass(frozen=True, slots=True)
class Ticket:
    """The signed content of a confirmation form. It is the CSRF token, and limits the action to the items shown.

    `action_id` becomes the action's unique ID in the audit log, so a ticket can be used only once. `subject` describes
    the affected items, `count` is their number, and `data` identifies them in a format that depends on the action.
    `event_id` is that of the `Preview`.
    """

    action_id: str
    subject: str
    count: int
    data: Any
    event_id: str | None = None


class TicketSigner:
    """Signs and verifies tickets. Any process with the same secret can verify a ticket."""

    def __init__(self, secret: str) -> None:
        if not isinstance(secret, str) or len(secret) < 16:
            fix = "Generate one with secrets.token_hex(), and use it in all processes."
            raise ConfigError("The dashboard's secret must have at least 16 characters.", fix=fix)

        signing = {"key_derivation": "hmac", "digest_method": hashlib.sha256}
        self._serializer = URLSafeTimedSerializer(secret, signer_kwargs=signing)

    def sign(self, ticket: Ticket, *scope: str) -> str:
        """Encode a ticket. It is valid only with the same `scope`, which names the outbox, the user and the action."""
        return self._serializer.dumps(msgspec.to_builtins(ticket), salt=_make_salt(scope))

    def verify(self, signed: str, *scope: str) -> Ticket:
        """Decode a ticket. Raises HttpError if it is forged, expired, or was signed for another scope."""
        try:
            fields, signed_at = self._serializer.loads(signed, return_timestamp=True, salt=_make_salt(scope))
        except BadData as error:
            raise HttpError(403, INVALID_FORM) from error

        # The `max_age` of itsdangerous would also reject a new ticket from a server whose clock is slightly ahead.
        if time.time() - signed_at.timestamp() > FORM_TOKEN_SECONDS:
            raise HttpError(403, gettext("This form is more than half an hour old. Nothing was changed."))
        return msgspec.convert(fields, Ticket)


def _make_salt(scope: tuple[str, ...]) -> bytes:
    return msgspec.json.encode(["pillarbox.dashboard.tickets", *scope])
