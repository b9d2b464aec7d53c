"""Parses ``nats://`` URLs, and builds and validates subjects. This module does not import the client library."""

from __future__ import annotations

import ssl
from typing import Final, NamedTuple
from urllib.parse import quote

from pillarbox.brokers.credentials import PASSWORD_FILE, Reloading, load_password, load_tls_context, refuse_tls_options
from pillarbox.brokers.publishing import BrokerIdentity
from pillarbox.brokers.url import (
    TLS_OPTIONS,
    format_addresses,
    format_host,
    parse_bool_option,
    parse_broker_url,
    refuse_unknown_options,
)
from pillarbox.errors import InvalidUrlError
from pillarbox.events.message import Message

EXAMPLE: Final = "nats://user:password@host:4222"
OPTIONS: Final = ("stream", "deduplicate", "durable", "tls", PASSWORD_FILE, *TLS_OPTIONS)
_INVALID_NAME_CHARACTERS: Final = frozenset(" \t\r\n.*>/\\")


class NatsUrl(NamedTuple):
    """A parsed NATS URL.

    Attributes:
        hosts: The servers of one cluster, which are tried in turn.
        user: The user name, if the URL also has a password.
        secret: Supplies the current password, which may come from a file that changes.
        token: The authentication token. If the URL has a user name but no password, that name is the token.
        context: Supplies the current TLS context. It is None for a plain-text connection.
        stream: The stream to publish to and read from. None means whichever stream has the subject.
        deduplicate: Whether to send the event ID as the message ID, so that the server discards duplicates. It is
            off by default, because the server also confirms and discards an event that an operator has requeued.
        durable: False if the user has accepted streams that can lose acknowledged events.
        redacted: The URL without credentials and options, for errors and logs.
    """

    hosts: tuple[tuple[str, int], ...]
    user: str | None
    secret: Reloading[str | None]
    token: str | None
    context: Reloading[ssl.SSLContext] | None
    has_ca: bool
    stream: str | None
    deduplicate: bool
    durable: bool
    redacted: str

    def __repr__(self) -> str:
        return f"<NatsUrl {self.redacted}>"

    def identify(self, cluster_name: str = "", version: str = "", server_id: str = "") -> BrokerIdentity:
        return BrokerIdentity("nats", format_addresses(self.hosts), "", cluster_name, version, server_id)

    @property
    def password(self) -> str | None:
        return self.secret.current()

    @property
    def tls(self) -> ssl.SSLContext | None:
        """The TLS context with the current certificates."""
        return None if self.context is None else self.context.current()

    def address(self, number: int) -> str:
        """Return the URL of the server at index ``number``, modulo the number of hosts."""
        host, port = self.hosts[number % len(self.hosts)]
        return f"nats://{format_host(host)}:{port}"


def parse_nats_url(url: str) -> NatsUrl:
    """Parse the URL, or raise InvalidUrlError. docs/reference/brokers.md describes the options."""
    parts = parse_broker_url(url, example=EXAMPLE, default_port=4222)
    refuse_unknown_options(parts, OPTIONS)
    if parts.path:
        raise InvalidUrlError(
            f"{parts.redacted} has a path.", fix=f"Use a URL such as {EXAMPLE}. To select a stream, add ?stream=NAME."
        )

    stream = parts.options.get("stream")
    if stream is not None and (not stream or not _INVALID_NAME_CHARACTERS.isdisjoint(stream)):
        raise InvalidUrlError(
            f"{parts.redacted}: {stream!r} is not a valid stream name.", fix="Use a name that `nats stream ls` lists."
        )

    secure = parse_bool_option(parts, "tls", default=any(name in parts.options for name in TLS_OPTIONS))
    if not secure:
        refuse_tls_options(parts, fix="Remove tls=no, or remove the option.")

    secret = load_password(parts)
    if secret.current() is None:
        user = None
        token = parts.user
    else:
        user = parts.user
        token = None

    context = load_tls_context(parts) if secure else None
    return NatsUrl(
        hosts=parts.hosts,
        user=user,
        secret=secret,
        token=token,
        context=context,
        has_ca="ca" in parts.options,
        stream=stream,
        deduplicate=parse_bool_option(parts, "deduplicate", default=False),
        durable=parse_bool_option(parts, "durable", default=True),
        redacted=parts.redacted,
    )


# Subjects

MAX_SUBJECT_BYTES: Final = 1_000
"""The subject shares a protocol line with the reply subject and the sizes. The server allows 4,096 bytes per line."""


def subject_of(message: Message) -> str:
    """Return the destination's name, followed by the routing key if there is one."""
    if message.routing_key:
        return f"{message.destination}.{message.routing_key}"
    return message.destination


def publish_subject_error(subject: str) -> str | None:
    """Explain why a message cannot be published to the subject, or return None if it can.

    >>> publish_subject_error("orders.created"), publish_subject_error("orders..created")
    (None, "the subject 'orders..created' has an empty token")
    """
    if not subject:
        return "NATS needs a subject; the destination's name is empty"
    if subject.startswith("$"):  # the server would execute a subject such as $JS.API.STREAM.DELETE
        return f"the subject {subject!r} is reserved for the server, because it begins with '$'"
    if syntax_error := subject_syntax_error(subject):
        return syntax_error
    if is_pattern(subject):
        return f"the subject {subject!r} is a pattern"
    return None


def subject_syntax_error(subject: str) -> str | None:
    """Explain why the text is neither a valid subject nor a valid pattern, or return None if it is valid."""
    if any(character.isspace() or not character.isprintable() for character in subject):
        return f"the subject {subject!r} has a space or a control character"
    if len(subject.encode()) > MAX_SUBJECT_BYTES:
        return f"the subject has more than {MAX_SUBJECT_BYTES:,} bytes"
    if "" in subject.split("."):
        return f"the subject {subject!r} has an empty token"
    return None


def is_pattern(subject: str) -> bool:
    """Return whether one of the subject's tokens (its dot-separated parts) is a wildcard."""
    return not {"*", ">"}.isdisjoint(subject.split("."))


def subject_matches(pattern: str, subject: str) -> bool:
    """Return whether a pattern matches a subject. ``*`` matches one token, and a final ``>`` matches one or more.

    >>> subject_matches("orders.*", "orders.created"), subject_matches("orders.>", "orders")
    (True, False)
    """
    pattern_tokens = pattern.split(".")
    subject_tokens = subject.split(".")
    for index, token in enumerate(pattern_tokens):
        if token == ">":
            return len(subject_tokens) > index
        if index >= len(subject_tokens) or token not in ("*", subject_tokens[index]):
            return False
    return len(pattern_tokens) == len(subject_tokens)


def may_route(destination: str, source: str) -> bool:
    """Return whether some routing key may route a message for ``destination`` to the subject ``source``."""
    # A routing key can supply any tokens after the destination's, so only the leading tokens must match.
    leading_tokens = source.split(".")[: destination.count(".") + 1]
    return subject_matches(".".join(leading_tokens), destination)


def durable_name(consumer: str, source: str) -> str:
    """Return the name of the durable (the server-side consumer) for one source, with reserved characters escaped.

    Each source has its own durable. If the sources shared a durable, an older version of the consumer could receive
    events from a new source that it does not handle.

    >>> durable_name("stock", "orders"), durable_name("stock.v2", "orders.*")
    ('stock@orders', 'stock%2Ev2@orders%2E%2A')
    """
    return f"{_escape_token(consumer)}@{_escape_token(source)}"


def _escape_token(text: str) -> str:
    return quote(text, safe="").replace(".", "%2E")
