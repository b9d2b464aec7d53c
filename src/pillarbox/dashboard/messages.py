"""Requests and responses as plain values, whichever framework carries them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Literal
from urllib.parse import parse_qsl, urlencode

from pillarbox.errors import ConfigError
from pillarbox.i18n import gettext

MOST_BYTES: Final = 512 * 1024
"""Of a form; it names each event that it is about."""

_HEADERS: Final = {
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
class User:
    """Who is logged in. A viewer looks, an operator also acts, under this name. Raises ConfigError (PB-001).

    >>> User("ann").may_act, User("bo", "operator").may_act
    (False, True)
    """

    name: str
    role: Literal["viewer", "operator"] = "viewer"

    def __post_init__(self) -> None:
        if not isinstance(self.name, str) or not self.name.strip() or len(self.name) > 255:
            raise ConfigError("A user's name has 1 to 255 characters.", fix="Return None for who is not logged in.")
        if self.role not in ("viewer", "operator"):
            raise ConfigError(f"There is no role {self.role!r}.", fix="Choose viewer or operator.")

    @property
    def may_act(self) -> bool:
        """Whether the page offers actions, and takes them."""
        return self.role == "operator"


@dataclass(frozen=True, slots=True)
class Request:
    """``path`` is what follows the place where the page is mounted. ``headers`` answers to names in lower case."""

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
    own_headers: Mapping[str, str] = field(default_factory=dict)

    @property
    def headers(self) -> dict[str, str]:
        return {**_HEADERS, **self.own_headers}


class Refused(Exception):
    """Ends a request with a page that says why."""

    def __init__(self, status: int, sentence: str) -> None:
        super().__init__(sentence)
        self.status, self.sentence = status, sentence


class Fields(dict[str, str]):
    """Of a query or a form; one that is not there is empty."""

    @classmethod
    def parse(cls, encoded: str) -> Fields:
        try:
            found = cls(parse_qsl(encoded, max_num_fields=20))
        except ValueError as error:
            raise Refused(400, gettext("This request cannot be understood.")) from error
        if any("\0" in value or (len(value) > 2_000 and name != "ticket") for name, value in found.items()):
            raise Refused(400, gettext("This request cannot be understood."))
        return found

    def __missing__(self, name: str) -> str:
        return ""


def link(screen: str, /, **query: object) -> str:
    """All screens lie side by side and link relatively, so that the page works under any prefix and behind any proxy.

    >>> link("events", key="a&b", type=None), link("")
    ('./events?key=a%26b', './')
    """
    given = urlencode({name: value for name, value in query.items() if value not in (None, "")})
    return f"./{screen}?{given}" if given else f"./{screen}"


def redirect(to: str) -> Response:
    return Response(303, own_headers={"Location": to})
