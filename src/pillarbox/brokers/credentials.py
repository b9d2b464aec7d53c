"""Loads the passwords and TLS files that a broker URL refers to, and reloads them after they are rotated."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Generic, TypeVar

from pillarbox.brokers.url import TLS_OPTIONS, BrokerUrl, parse_bool_option
from pillarbox.errors import InvalidUrlError
from pillarbox.support.certificates import create_verifying_context
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.brokers")

T = TypeVar("T")

PASSWORD_FILE: Final = "password_file"
"""The option that names a file containing the password, as an alternative to a password in the URL."""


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
            return Path(path).read_text("utf-8-sig").rstrip("\r\n")
        except UnicodeDecodeError:  # Its message quotes a byte of the password.
            raise InvalidUrlError(f"The password file {path} is not UTF-8.", fix="Save it as UTF-8.") from None
        except OSError as error:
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
