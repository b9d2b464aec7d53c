"""``amqp://`` and ``amqps://`` URLs as pika's connection parameters, one per node."""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import pika

from pillarbox.brokers.url import (
    PASSWORD_FILE,
    TLS_OPTIONS,
    BrokerUrl,
    format_addresses,
    load_password,
    load_tls_context,
    parse_broker_url,
    refuse_tls_options,
)
from pillarbox.errors import InvalidUrlError

EXAMPLE: Final = "amqp://user:password@host:5672/vhost"
OPTIONS: Final = ("heartbeat", "declare", "management", "allow_delivery_limit", PASSWORD_FILE, *TLS_OPTIONS)
QUEUE_TYPES: Final = ("quorum", "classic")
DEFAULT_HEARTBEAT: Final = 15
"""Seconds. A dead peer is noticed on an idle connection after about twice as long; a publish has its own deadline."""


class Nodes(Sequence[Any]):
    """The nodes of one cluster as pika's ConnectionParameters, with certificates and password as they are now."""

    def __init__(self, parts: BrokerUrl, *, secure: bool, connect_timeout: float) -> None:
        self._parts = parts
        self.addresses = format_addresses(parts.hosts)
        self.virtual_host = parts.path or "/"
        self._tls = load_tls_context(parts) if secure else None
        self._password = load_password(parts)
        self._connect_timeout = connect_timeout
        self._heartbeat = _heartbeat(parts)

    def __len__(self) -> int:
        return len(self._parts.hosts)

    def __getitem__(self, number: Any) -> Any:
        if isinstance(number, slice):
            return [self[one] for one in range(len(self))[number]]
        host, port = self._parts.hosts[number]
        context: ssl.SSLContext | None = None if self._tls is None else self._tls.current()
        password = self._password.current()
        return pika.ConnectionParameters(
            host,
            port,
            virtual_host=self.virtual_host,
            credentials=pika.PlainCredentials(self._parts.user or "guest", "guest" if password is None else password),
            heartbeat=self._heartbeat,
            ssl_options=pika.SSLOptions(context, host) if context else None,
            connection_attempts=1,
            socket_timeout=self._connect_timeout,
            stack_timeout=self._connect_timeout,
            client_properties={"connection_name": "pillarbox relay", "product": "Pillarbox"},
        )


class RabbitUrl(NamedTuple):
    """Where to connect: the nodes of one cluster, tried in turn. ``shown`` has no password.

    ``declare``: the type of the queues that a publisher declares where an exchange is missing; None: it declares none.
    ``management``: the address of the management API, where it is not the usual one.
    ``allow_delivery_limit``: the queues that a consumer may read although they have a delivery limit.
    """

    nodes: Nodes
    redacted: str
    declare: str | None = None
    management: str | None = None
    allow_delivery_limit: frozenset[str] = frozenset()

    def __repr__(self) -> str:
        return f"<RabbitUrl {self.redacted}>"


def parse_rabbitmq_url(url: str, *, connect_timeout: float) -> RabbitUrl:
    """Read the URL. Options: ``heartbeat`` in seconds; ``declare=quorum`` or ``classic``; ``management=http://host:port``;
    ``allow_delivery_limit=queue,queue``; ``password_file``; for amqps ``ca``, ``cert``, ``key`` (files),
    ``verify=no``."""
    secure = url.split(":", 1)[0].lower() == "amqps"
    parts = parse_broker_url(url, example=EXAMPLE, default_port=5671 if secure else 5672)
    unknown = sorted(set(parts.options) - set(OPTIONS))
    if unknown:
        raise InvalidUrlError(
            f"{parts.redacted} has an unknown option {unknown[0]!r}.", fix=f"Known are: {', '.join(OPTIONS)}."
        )
    if not secure:
        refuse_tls_options(parts, fix="Write amqps:// (usually port 5671), or remove the option.")
    nodes = Nodes(parts, secure=secure, connect_timeout=connect_timeout)
    allowed = frozenset(parts.options.get("allow_delivery_limit", "").split(","))
    return RabbitUrl(nodes, parts.redacted, _declare(parts), _management(parts), allowed)


def _heartbeat(parts: BrokerUrl) -> int:
    text = parts.options.get("heartbeat", str(DEFAULT_HEARTBEAT))
    if not (text.isascii() and text.isdecimal() and 1 <= int(text) <= 3600):
        raise InvalidUrlError(f"{parts.redacted}: heartbeat is {text!r}.", fix="Give whole seconds from 1 to 3600.")
    return int(text)


def _declare(parts: BrokerUrl) -> str | None:
    kind = parts.options.get("declare", "no").lower()
    if kind == "no":
        return None
    if kind not in QUEUE_TYPES:
        raise InvalidUrlError(
            f"{parts.redacted}: declare is {kind!r}.",
            fix="Write declare=quorum, declare=classic or declare=no (the default).",
        )
    return kind


def _management(parts: BrokerUrl) -> str | None:
    address = parts.options.get("management")
    if address is not None and not address.startswith(("http://", "https://")):
        raise InvalidUrlError(
            f"{parts.redacted}: management is no http address.", fix="Write e.g. management=http://host:15672."
        )
    if address is not None and "?" in address:
        raise InvalidUrlError(
            f"{parts.redacted}: the management address has options of its own.",
            fix="Remove them. An https address uses the ca, cert, key and verify options of the amqps:// URL.",
        )
    if address is not None and parts.scheme == "amqps" and not address.startswith("https://"):
        raise InvalidUrlError(
            f"{parts.redacted} uses TLS, but its management address would receive the same password in plain text.",
            fix="Write management=https://host:15671.",
        )
    return address
