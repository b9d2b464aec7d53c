"""Parses broker URLs, and loads the passwords and TLS files that they refer to. Errors never contain a password."""

from __future__ import annotations

import re
import ssl
import urllib.error
import urllib.request
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Generic, NamedTuple, TypeVar
from urllib.parse import parse_qsl, unquote

from pillarbox.errors import InvalidUrlError
from pillarbox.support.certificates import create_verifying_context
from pillarbox.support.text.logs import get_logger
from pillarbox.support.text.masking import has_misplaced_at

_log = get_logger("pillarbox.brokers")

T = TypeVar("T")

# From RFC 3986, appendix B. urlsplit() is not used, because it rejects a list of hosts that contains an IPv6 address.
URL_PATTERN = re.compile(
    r"(?:[^:/?#]*:)?(?://(?P<netloc>[^/?#]*))?(?P<path>[^?#]*)(?:\?(?P<query>[^#]*))?(?P<fragment>#.*)?", re.S
)

TLS_OPTIONS: Final = ("ca", "cert", "key", "verify")
"""``ca``, ``cert`` and ``key`` are file paths. ``verify=no`` disables certificate verification."""

PASSWORD_FILE: Final = "password_file"
"""The option that names a file containing the password, as an alternative to a password in the URL."""


class BrokerUrl(NamedTuple):
    """The decoded parts of ``scheme://user:password@host:port,host:port/path?option=value``.

    ``redacted`` is the URL without its credentials and options. It is safe to show in errors and logs.
    """

    scheme: str
    user: str | None
    password: str | None
    hosts: tuple[tuple[str, int], ...]
    path: str
    options: Mapping[str, str]
    redacted: str

    def __repr__(self) -> str:
        return f"<BrokerUrl {self.redacted}>"


def parse_broker_url(url: str, *, example: str, default_port: int) -> BrokerUrl:
    """Split a broker URL into its parts. If it is malformed, raise InvalidUrlError and suggest ``example``."""
    scheme = url.split(":", 1)[0].lower()
    fix = f"Use a URL such as {example}."
    parts = URL_PATTERN.fullmatch(url.rstrip())  # a URL that was read from a file may end with a newline
    assert parts is not None  # every part is optional, so any text matches

    netloc, path, query, fragment = parts.group("netloc", "path", "query", "fragment")
    if fragment or "@" in path or has_misplaced_at(url):
        # Any part of such a URL may contain a piece of the password, so the message includes none of it.
        raise InvalidUrlError(
            f"The {scheme}: URL has a '#', or an '@' after its hosts.",
            fix="Percent-encode special characters in user and password: # is %23, @ is %40, / is %2F, ? is %3F.",
        )

    credentials, _, addresses = (netloc or "").rpartition("@")
    user, colon, password = credentials.partition(":")
    if not addresses:
        raise InvalidUrlError(f"The {scheme}: URL has no host.", fix=fix)

    options = parse_qsl(query or "", keep_blank_values=True)
    for name in (*TLS_OPTIONS, "tls", "security.protocol"):
        if _count_distinct_values(options, name) > 1:
            raise InvalidUrlError(f"The {scheme}: URL sets {name} to different values.", fix="Set the option once.")

    return BrokerUrl(
        scheme=scheme,
        user=unquote(user) if credentials else None,
        password=unquote(password) if colon else None,
        hosts=tuple(_parse_host(address, scheme, fix, default_port) for address in addresses.split(",")),
        path=unquote(path.removeprefix("/")),
        options=dict(options),
        redacted=f"{scheme}://{addresses}{path}",
    )


def format_host(host: str) -> str:
    """Format a host for use in a URL. IPv6 addresses need brackets."""
    return f"[{host}]" if ":" in host else host


def format_addresses(hosts: Iterable[tuple[str, int]]) -> tuple[str, ...]:
    """Format hosts as lower-case ``host:port`` strings, so that the addresses of two brokers can be compared."""
    return tuple(f"{format_host(host)}:{port}".lower() for host, port in hosts)


def refuse_unknown_options(parts: BrokerUrl, known: Collection[str]) -> None:
    """Raise InvalidUrlError if the URL has an option that is not in ``known``."""
    # Name only the first one. After an option such as "password", the others may be parts of its value.
    unknown = [name for name in parts.options if name not in known]
    if unknown:
        raise InvalidUrlError(
            f"{parts.redacted} has an unknown option {unknown[0]!r}.", fix=f"Valid options are: {', '.join(known)}."
        )


def load_password(parts: BrokerUrl) -> Reloading[str | None]:
    """Return a reloading password from the URL or ``password_file``. Raise InvalidUrlError for an unreadable file."""
    path = parts.options.get(PASSWORD_FILE)
    if path is None:
        return Reloading((), lambda: parts.password)

    if parts.password is not None or parts.user is None:
        problem = "no user" if parts.user is None else "a password as well"
        raise InvalidUrlError(
            f"{parts.redacted} has {PASSWORD_FILE} and {problem}.",
            fix=f"Write user@host?{PASSWORD_FILE}=/run/secrets/broker.",
        )

    def read() -> str:
        try:
            return Path(path).read_text("utf-8").rstrip("\r\n")
        except (OSError, UnicodeDecodeError) as error:
            raise InvalidUrlError(
                f"{parts.redacted}: the password cannot be read: {error}.", fix=f"Check {path}."
            ) from error

    return Reloading((path,), read)


def load_tls_context(parts: BrokerUrl) -> Reloading[ssl.SSLContext]:
    """Return the TLS context for new connections. Raise InvalidUrlError if a certificate file is unreadable."""
    options = parts.options
    for name in TLS_OPTIONS:
        if options.get(name) == "":
            raise InvalidUrlError(f"{parts.redacted}: {name} is empty.", fix=f"Give {name} a value, or remove it.")

    if "key" in options and "cert" not in options:
        raise InvalidUrlError(
            f"{parts.redacted} has key but no cert.", fix="Add cert, the file of the client's certificate."
        )

    if "ca" in options and not parse_bool_option(parts, "verify", default=True):
        raise InvalidUrlError(f"{parts.redacted} has ca, which verify=no would ignore.", fix="Remove one of them.")

    file_options = TLS_OPTIONS[:3]
    paths = [parts.options[name] for name in file_options if name in parts.options]
    return Reloading(paths, lambda: _create_tls_context(parts))


def refuse_tls_options(parts: BrokerUrl, *, fix: str) -> None:
    """Raise InvalidUrlError (PB-002) if the URL has a TLS option. Call this for connections that do not use TLS."""
    for name in TLS_OPTIONS:
        if name in parts.options:
            raise InvalidUrlError(
                f"{parts.redacted} has the TLS option {name}, but would connect without TLS.", fix=fix
            )


def advise_on_certificate(*, has_ca: bool) -> str:
    """Return the remedy for a server's certificate that was not accepted. ``has_ca`` tells if the URL sets ``ca``."""
    action = "Check that the file in the URL's option ca is" if has_ca else "Add ca=FILE to the URL, where FILE is"
    return (
        f"{action} the certificate of the authority that signed the server's certificate, or the server's own"
        " certificate if it is self-signed. The URL must use a host name that the certificate lists."
    )


def _create_tls_context(parts: BrokerUrl) -> ssl.SSLContext:
    options = parts.options
    try:
        context = create_verifying_context(options.get("ca"))
        if "cert" in options:
            context.load_cert_chain(options["cert"], options.get("key"))
    except (OSError, ssl.SSLError) as error:
        raise InvalidUrlError(
            f"{parts.redacted}: the TLS files cannot be read: {error}.",
            fix="Check the files named by ca, cert and key.",
        ) from error

    if not parse_bool_option(parts, "verify", default=True):
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE

    return context


def parse_bool_option(parts: BrokerUrl, option: str, *, default: bool) -> bool:
    """Return the value of a ``yes`` or ``no`` option. Raise InvalidUrlError for any other value."""
    default_text = "yes" if default else "no"
    value = parts.options.get(option, default_text).lower()
    if value not in {"yes", "no"}:
        other_text = "no" if default else "yes"
        raise InvalidUrlError(
            f"{parts.redacted}: {value!r} is not a valid value for {option}.",
            fix=f"Use {option}={default_text} (the default) or {option}={other_text}.",
        )

    return value == "yes"


def _count_distinct_values(options: list[tuple[str, str]], wanted: str) -> int:
    return len({value for name, value in options if name == wanted})


def _parse_host(address: str, scheme: str, fix: str, default_port: int) -> tuple[str, int]:
    if address.startswith("["):  # an IPv6 address
        host, closed, rest = address[1:].partition("]")
        if not closed:
            raise InvalidUrlError(f"The {scheme}: URL has a '[' without its ']'.", fix=fix)
        port = rest.removeprefix(":")
    else:
        host, _, port = address.partition(":")

    if not host or host.strip() != host:
        raise InvalidUrlError(f"The {scheme}: URL has an empty host name.", fix=fix)

    if not port:
        return host, default_port

    if not (port.isascii() and port.isdecimal() and 0 < int(port) < 65536):
        # An unescaped '?' or '/' in a password can make user:password parse as host:port, so do not show the port.
        raise InvalidUrlError(f"The {scheme}: URL has a port that is not a number from 1 to 65535.", fix=fix)

    return host, int(port)


# Reloading certificates and passwords after they are rotated

Fingerprint = tuple[tuple[int, int, int] | None, ...]


def fingerprint_files(paths: Sequence[str]) -> Fingerprint:
    """Return each file's inode, modification time and size (None on error), to detect changes. Follows symlinks."""
    return tuple(map(_fingerprint_file, paths))


def _fingerprint_file(path: str) -> tuple[int, int, int] | None:
    try:
        status = Path(path).stat()
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size


class Reloading(Generic[T]):
    """A value that ``load`` creates from files, and creates again whenever one of the files changes.

    If reloading fails, for example because a new certificate has no matching key yet, the old value is kept.
    """

    def __init__(self, paths: Sequence[str], load: Callable[[], T]) -> None:
        self._paths = paths
        self._load = load
        self._fingerprint = fingerprint_files(paths)
        self._value = load()

    @property
    def fingerprint(self) -> Fingerprint:
        return fingerprint_files(self._paths)

    def current(self) -> T:
        """Return the value, after reloading it if the files have changed."""
        fingerprint = self.fingerprint
        if fingerprint != self._fingerprint:
            try:
                self._value = self._load()
                self._fingerprint = fingerprint
            except InvalidUrlError as error:
                _log.warning("the changed files cannot be loaded yet, so the old ones stay in use: %s", error.message)
        return self._value


# HTTP requests to management APIs


class _NoDowngradeRedirectHandler(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, req: Any, fp: Any, code: int, msg: str, headers: Any, newurl: str) -> Any:
        if req.type == "https" and not newurl.lower().startswith("https:"):
            fp.close()
            raise urllib.error.URLError("the server redirects from https to an address without TLS")
        return super().redirect_request(req, fp, code, msg, headers, newurl)


def open_url(request: urllib.request.Request | str, *, timeout: float, context: ssl.SSLContext | None = None) -> Any:
    """Like ``urllib.request.urlopen``, but only https uses a proxy, and a redirect from it to http raises URLError."""
    url = request if isinstance(request, str) else request.full_url
    if context is None and url.lower().startswith("https:"):
        context = create_verifying_context()

    # A proxy could read the password in a plain request. A hosted https API may be reachable only through a proxy.
    proxies = {scheme: proxy for scheme, proxy in urllib.request.getproxies().items() if scheme == "https"}
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler(proxies), urllib.request.HTTPSHandler(context=context), _NoDowngradeRedirectHandler
    )
    return opener.open(request, timeout=timeout)


def add_proxy_advice(message: str, url: str) -> str:
    """Extend the message about a failed request, if requests to ``url`` use a proxy."""
    if not url.lower().startswith("https://") or "https" not in urllib.request.getproxies():
        return message

    address = url.split("/")[2]
    if urllib.request.proxy_bypass(address):
        return message

    # The proxy's own URL is left out, because it can contain a password.
    return f"{message} The request used the proxy in HTTPS_PROXY. To connect directly, add the host to NO_PROXY."
