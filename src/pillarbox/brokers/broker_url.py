"""Reading broker URLs: several hosts, credentials, TLS and other options. Passwords never get into a message."""

from __future__ import annotations

import re
import ssl
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, unquote

from pillarbox.brokers.renewed import Renewed
from pillarbox.errors import InvalidUrlError

# RFC 3986, appendix B. Not urlsplit: newer Pythons refuse its netloc when a bracketed address is not the only host.
PARTS = re.compile(
    r"(?:[^:/?#]*:)?(?://(?P<netloc>[^/?#]*))?(?P<path>[^?#]*)(?:\?(?P<query>[^#]*))?(?P<fragment>#.*)?", re.S
)

TLS_OPTIONS: Final = ("ca", "cert", "key", "verify")
"""``ca``, ``cert`` and ``key`` are files; ``verify=no`` believes any certificate."""


PASSWORD_FILE: Final = "password_file"
"""Instead of a password in the URL."""


class BrokerUrl(NamedTuple):
    """The parts of ``scheme://user:password@host:port,host:port/path?option=value``, decoded.

    ``shown`` is the URL without its password and options, for messages.
    """

    scheme: str
    user: str | None
    password: str | None
    hosts: tuple[tuple[str, int], ...]
    path: str
    options: Mapping[str, str]
    shown: str

    def __repr__(self) -> str:
        return f"<BrokerUrl {self.shown}>"


def parse_broker_url(url: str, *, example: str, default_port: int) -> BrokerUrl:
    """Take the URL apart; InvalidUrlError (PB-002) says what is wrong and shows ``example``."""
    scheme = url.split(":", 1)[0].lower()
    fix = f"Write it as e.g. {example}."
    parts = PARTS.fullmatch(url.rstrip())  # read from a secret's file, it ends with a newline
    assert parts is not None  # each part may be empty, so any text matches
    netloc, path, query, fragment = parts.group("netloc", "path", "query", "fragment")
    if fragment or "@" in path or "@" in (query or "").partition("=")[0]:
        # What is left of it here may be half a password: none of it is shown.
        raise InvalidUrlError(
            f"The {scheme}: URL has a '#', or an '@' after its hosts.",
            fix="Percent-encode special characters in user and password: # is %23, @ is %40, / is %2F, ? is %3F.",
        )
    login, _, places = (netloc or "").rpartition("@")
    user, colon, password = login.partition(":")
    if not places:
        raise InvalidUrlError(f"The {scheme}: URL names no host.", fix=fix)
    options = parse_qsl(query or "", keep_blank_values=True)
    if repeated := [name for name in (*TLS_OPTIONS, "tls", "security.protocol") if _count_values(options, name) > 1]:
        raise InvalidUrlError(f"The {scheme}: URL gives {repeated[0]} different values.", fix="Give the option once.")
    return BrokerUrl(
        scheme,
        unquote(user) if login else None,
        unquote(password) if colon else None,
        tuple(_host(place, scheme, fix, default_port) for place in places.split(",")),
        unquote(path.removeprefix("/")),
        dict(options),
        f"{scheme}://{places}{path}",
    )


def format_addresses(hosts: Iterable[tuple[str, int]]) -> tuple[str, ...]:
    """Format hosts as lower-case ``host:port`` strings, for a BrokerIdentity."""
    return tuple(f"[{host}]:{port}".lower() if ":" in host else f"{host}:{port}".lower() for host, port in hosts)


def password_of(parts: BrokerUrl) -> Renewed[str | None]:
    """The password, from its file where the URL names one. Raises InvalidUrlError (PB-002) when that cannot be read."""
    path = parts.options.get(PASSWORD_FILE)
    if path is None:
        return Renewed((), lambda: parts.password)
    if parts.password is not None or parts.user is None:
        raise InvalidUrlError(
            f"{parts.shown} has {PASSWORD_FILE} and {'no user' if parts.user is None else 'a password as well'}.",
            fix=f"Write user@host?{PASSWORD_FILE}=/run/secrets/broker.",
        )

    def read() -> str:
        try:
            return Path(path).read_text("utf-8").rstrip("\r\n")
        except (OSError, UnicodeDecodeError) as error:
            raise InvalidUrlError(
                f"{parts.shown}: the password cannot be read: {error}.", fix=f"Check {path}."
            ) from error

    return Renewed((path,), read)


def tls_of(parts: BrokerUrl) -> Renewed[ssl.SSLContext]:
    """The context for connections. Raises InvalidUrlError (PB-002) for files that cannot be read."""
    options = parts.options
    if empty := [name for name in TLS_OPTIONS if options.get(name) == ""]:
        raise InvalidUrlError(f"{parts.shown}: {empty[0]} is empty.", fix=f"Give {empty[0]} a value, or remove it.")
    if "key" in options and "cert" not in options:
        raise InvalidUrlError(
            f"{parts.shown} has key but no cert.", fix="Add cert, the file of the client's certificate."
        )
    if "ca" in options and not yes_or_no(parts, "verify", default=True):
        raise InvalidUrlError(f"{parts.shown} has ca, which verify=no would ignore.", fix="Remove one of them.")
    return Renewed([parts.options[name] for name in TLS_OPTIONS[:3] if name in parts.options], lambda: _context(parts))


def refuse_tls_options(parts: BrokerUrl, *, fix: str) -> None:
    """Raise InvalidUrlError (PB-002) if the URL of a plain-text connection has a TLS option."""
    if given := [name for name in TLS_OPTIONS if name in parts.options]:
        raise InvalidUrlError(f"{parts.shown} has the TLS option {given[0]}, but would connect without TLS.", fix=fix)


def _context(parts: BrokerUrl) -> ssl.SSLContext:
    options = parts.options
    try:
        context = ssl.create_default_context(cafile=options.get("ca"))
        if "cert" in options:
            context.load_cert_chain(options["cert"], options.get("key"))
    except (OSError, ssl.SSLError) as error:
        raise InvalidUrlError(
            f"{parts.shown}: the TLS files cannot be read: {error}.", fix="Check the files named by ca, cert and key."
        ) from error
    if not yes_or_no(parts, "verify", default=True):
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


def yes_or_no(parts: BrokerUrl, option: str, *, default: bool) -> bool:
    """An option that is ``yes`` or ``no``; InvalidUrlError (PB-002) for anything else."""
    said = parts.options.get(option, "yes" if default else "no").lower()
    if said not in {"yes", "no"}:
        usual = "yes" if default else "no"
        other = "no" if default else "yes"
        raise InvalidUrlError(
            f"{parts.shown}: {option} is {said!r}.", fix=f"Write {option}={usual} (the default) or {option}={other}."
        )
    return said == "yes"


def _count_values(options: list[tuple[str, str]], wanted: str) -> int:
    return len({value for name, value in options if name == wanted})


def _host(place: str, scheme: str, fix: str, default_port: int) -> tuple[str, int]:
    if place.startswith("["):  # an IPv6 address
        host, closed, rest = place[1:].partition("]")
        if not closed:
            raise InvalidUrlError(f"The {scheme}: URL has a '[' without its ']'.", fix=fix)
        port = rest.removeprefix(":")
    else:
        host, _, port = place.partition(":")
    if not host or host.strip() != host:
        raise InvalidUrlError(f"The {scheme}: URL has an empty host name.", fix=fix)
    if port and not (port.isascii() and port.isdecimal() and 0 < int(port) < 65536):
        # It may be a password with a '?' or '/' in it, so it is not shown.
        raise InvalidUrlError(f"The {scheme}: URL has a port that is no number from 1 to 65535.", fix=fix)
    return host, int(port) if port else default_port
