"""``nats://`` URLs."""

from __future__ import annotations

import ssl
from typing import Final, NamedTuple

from pillarbox.brokers.url import (
    PASSWORD_FILE,
    TLS_OPTIONS,
    Reloading,
    load_password,
    load_tls_context,
    parse_bool_option,
    parse_broker_url,
    refuse_tls_options,
)
from pillarbox.errors import InvalidUrlError

EXAMPLE: Final = "nats://user:password@host:4222"
OPTIONS: Final = ("stream", "deduplicate", "tls", PASSWORD_FILE, *TLS_OPTIONS)
_NO_NAME: Final = frozenset(" \t\r\n.*>/\\")


class NatsUrl(NamedTuple):
    """Where to connect: the servers of one cluster, tried in turn. ``shown`` has no password.

    ``token`` is a user without password. ``stream``: the one that must take what is published, and that consumers read;
    None: whichever has the subject. ``deduplicate``: the event's id goes to the server as the message's.
    """

    hosts: tuple[tuple[str, int], ...]
    user: str | None
    secret: Reloading[str | None]
    token: str | None
    context: Reloading[ssl.SSLContext] | None
    stream: str | None
    deduplicate: bool
    redacted: str

    def __repr__(self) -> str:
        return f"<NatsUrl {self.redacted}>"

    @property
    def password(self) -> str | None:
        """As it is now."""
        return self.secret.current()

    @property
    def tls(self) -> ssl.SSLContext | None:
        """With the certificates as they are now."""
        return None if self.context is None else self.context.current()

    def address(self, number: int) -> str:
        """The server with this number, counted round and round, as the client wants it."""
        host, port = self.hosts[number % len(self.hosts)]
        return f"nats://{f'[{host}]' if ':' in host else host}:{port}"


def parse_nats_url(url: str) -> NatsUrl:
    """Read the URL. Options: ``stream=NAME``; ``deduplicate=no``; ``tls=yes``, and with it or instead of it the files
    ``ca``, ``cert``, ``key``, and ``verify=no``. InvalidUrlError (PB-002) says what is wrong."""
    parts = parse_broker_url(url, example=EXAMPLE, default_port=4222)
    if unknown := sorted(set(parts.options) - set(OPTIONS)):
        raise InvalidUrlError(
            f"{parts.redacted} has an unknown option {unknown[0]!r}.", fix=f"Known are: {', '.join(OPTIONS)}."
        )
    if parts.path:
        raise InvalidUrlError(
            f"{parts.redacted} has a path.", fix=f"Write it as e.g. {EXAMPLE}; a stream is ?stream=NAME."
        )
    stream = parts.options.get("stream")
    if stream is not None and (not stream or not _NO_NAME.isdisjoint(stream)):
        raise InvalidUrlError(
            f"{parts.redacted}: {stream!r} cannot be a stream's name.", fix="Name it as `nats stream ls` does."
        )
    secure = parse_bool_option(parts, "tls", default=any(name in parts.options for name in TLS_OPTIONS))
    if not secure:
        refuse_tls_options(parts, fix="Remove tls=no, or remove the option.")
    secret = load_password(parts)
    has_password = secret.current() is not None
    return NatsUrl(
        parts.hosts,
        parts.user if has_password else None,
        secret,
        None if has_password else parts.user,
        load_tls_context(parts) if secure else None,
        stream,
        parse_bool_option(parts, "deduplicate", default=True),
        parts.redacted,
    )
