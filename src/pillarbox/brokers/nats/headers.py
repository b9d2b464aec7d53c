"""Headers as NATS can carry them: names are tokens of ASCII, and a value keeps neither its edges nor its lines.

A message whose headers do not survive that is escaped as a whole, as in URLs (RFC 3986), and says so in one header
more. So whatever an outbox takes arrives, and what is plain already can be read by everybody.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import quote, unquote

from pillarbox.events.ids import decode_header

ESCAPED: Final = "pillarbox-escaped"
"""There, with the value ``yes``, on a message whose header names and values are to be unquoted."""

_NAME: Final = re.compile(r"[!#$%&'*+\-.^_`|~0-9A-Za-z]+")
_PLAIN_NAME: Final = "!#$&'*+-.^_`|~"
_PLAIN_VALUE: Final = " !#$&'()*+,-./:;<=>?@[]^_`{|}~\"\\"
_SERVERS: Final = "nats-"
"""How headers begin that the server obeys: Nats-Rollup empties a stream, Nats-TTL lets a message expire."""
_LOSSLESS: Final = "surrogateescape"
_UNSAFE_IN_VALUE: Final = re.compile(r"[\x00-\x1f\x7f\udc80-\udcff]")

Header = tuple[str, str]


class _RepeatedName(str):
    """The name of a header that occurs again later. It only equals itself, so a dict keeps every occurrence."""

    __slots__ = ()
    __eq__ = object.__eq__
    __hash__ = object.__hash__


def written(headers: Sequence[Header]) -> dict[str, str]:
    """The headers as they travel.

    >>> written([("id", "1"), ("trace", "a")]), written([("Nats-Rollup", "all")])
    ({'id': '1', 'trace': 'a'}, {'%4Eats-Rollup': 'all', 'pillarbox-escaped': 'yes'})
    """
    if all(_survives(name, value) for name, value in headers):
        return dict(headers)
    found = {type(name)(_escaped_name(name)): _escaped_value(value) for name, value in headers}
    return {**found, ESCAPED: "yes"}


def read(headers: Mapping[str, str] | None) -> dict[str, str]:
    """The headers as they were given to :func:`written`, without the server's own."""
    return {str(_readable(name)): _readable(value, name) for name, value in read_losslessly(headers).items()}


def read_losslessly(headers: Mapping[str, str] | None) -> dict[str, str]:
    """Like :func:`read`, but invalid UTF-8 is kept as lone surrogates, which :func:`written` escapes in a copy."""
    found = {name: value for name, value in (headers or {}).items() if not name.lower().startswith(_SERVERS)}
    if found.pop(ESCAPED, None) is None:
        return found
    return {
        type(name)(unquote(name, errors=_LOSSLESS)): unquote(value, errors=_LOSSLESS) for name, value in found.items()
    }


def parse(block: bytes) -> dict[str, str]:
    """The headers of a block as the server stores it: a line with the version, then ``Name: value`` on each."""
    fields = [line.partition(b":") for line in block.split(b"\r\n")[1:]]
    headers = [(_decode(name), _decode(value)) for name, colon, value in fields if colon and name.strip()]
    last = {name: index for index, (name, _) in enumerate(headers)}
    return {name if last[name] == index else _RepeatedName(name): value for index, (name, value) in enumerate(headers)}


def _decode(text: bytes) -> str:
    return text.strip().decode("utf-8", _LOSSLESS)


def size_of(headers: Mapping[str, str]) -> int:
    """Bytes of the block that these headers make."""
    return len(b"NATS/1.0\r\n\r\n") + sum(len(name) + len(value.encode()) + 4 for name, value in headers.items())


def _readable(text: str, name: str = "") -> str:
    return text if text.isascii() else decode_header(name, text.encode("utf-8", _LOSSLESS))


def _survives(name: str, value: str) -> bool:
    return (
        _NAME.fullmatch(name) is not None
        and not name.lower().startswith((_SERVERS, ESCAPED))
        and value == value.strip()
        and _UNSAFE_IN_VALUE.search(value) is None
    )


def _escaped_name(name: str) -> str:
    escaped = quote(name, safe=_PLAIN_NAME, errors=_LOSSLESS)
    if escaped.lower().startswith((_SERVERS, ESCAPED)):
        escaped = f"%{ord(escaped[0]):02X}{escaped[1:]}"
    return escaped


def _escaped_value(value: str) -> str:
    escaped = quote(value, safe=_PLAIN_VALUE, errors=_LOSSLESS)
    if escaped.startswith(" "):
        escaped = f"%20{escaped[1:]}"
    return f"{escaped[:-1]}%20" if escaped.endswith(" ") else escaped
