"""Identify and delete the lab's RabbitMQ exchanges and queues.

The fault lab marks its exchanges and queues with the argument `x-pillarbox-lab`. It also records each *base name* in a
local file (a *journal*). The base name is the exchange's name, and the names of the related queues start with it.

Listing names requires the management API. Without the API, the lab cannot detect other applications' names, but its own
names are random, so they do not collide. It also cannot find the consumer queues of a killed run, but the broker
deletes those after a day without use.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

import pika
from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import AMQPError, ChannelClosedByBroker

from pillarbox.brokers.loop_thread import LoopThread
from pillarbox.brokers.rabbitmq.connection import connect
from pillarbox.brokers.rabbitmq.errors import describe_error, translate_connect_error
from pillarbox.brokers.rabbitmq.management_api import ManagementApi
from pillarbox.brokers.rabbitmq.url import RabbitUrl, parse_rabbitmq_url
from pillarbox.errors import BrokerError, BrokerUnavailableError
from pillarbox_lab.sandboxes.reservations import (
    OWNERSHIP_MARKER,
    abandoned_reservations,
    belongs_to,
    delete_journal,
    locally_reserved_names,
    reserved_base_name,
)

RESOURCE_KIND: Final = "rabbitmq"
MARKER_ARGUMENT: Final = "x-pillarbox-lab"
_NOT_FOUND: Final = 404
_API_TIMEOUT: Final = 5.0  # seconds


def find_conflicting_names(url: str, prefix: str) -> list[str]:
    """Return the exchanges and queues whose names start with ``prefix`` but that the lab did not create."""
    api = ManagementClient(parse_rabbitmq_url(url, connect_timeout=5.0))
    try:
        exchanges = api.names("exchanges")
        queues = api.names("queues")
    except ManagementUnavailableError:
        return []

    marked_exchanges = {
        name for name, arguments in exchanges.items() if arguments.get(MARKER_ARGUMENT) == OWNERSHIP_MARKER
    }
    owned = {name for name in marked_exchanges if reserved_base_name(name) == name} | locally_reserved_names()
    prefixed = {name for name in (*exchanges, *queues) if name.startswith(prefix)}
    marked_queues = {name for name, arguments in queues.items() if arguments.get(MARKER_ARGUMENT) == OWNERSHIP_MARKER}
    return sorted(name for name in prefixed - marked_queues if not belongs_to(name, owned))


def remove_leftover_names(url: str) -> list[str]:
    """Delete the exchanges and queues that killed runs on this machine left behind, and return their names."""
    parsed = parse_rabbitmq_url(url, connect_timeout=5.0)
    with abandoned_reservations(RESOURCE_KIND) as reservations:
        bases = {reservation.name for reservation in reservations}
        api = ManagementClient(parsed)
        leftovers = _list_related(api, bases) if bases else set()
        if leftovers is None:  # without the management API, check the names that every run creates
            leftovers = _find_existing(parsed, bases | {f"{name}.audit" for name in bases})

        delete_exchanges_and_queues(parsed, api, leftovers & bases, leftovers - bases)
        for reservation in reservations:
            if reservation.name in leftovers:
                delete_journal(reservation.name)

    return sorted(leftovers)


def delete_exchanges_and_queues(
    parsed: RabbitUrl, api: ManagementClient, exchanges: Collection[str], queues: Collection[str]
) -> None:
    """Delete ``queues`` and the exchanges' other queues that the management API lists, then delete ``exchanges``."""
    related = _list_related(api, exchanges) or set()  # includes the consumers' queues
    with open_channel(parsed) as channel:
        for name in sorted(related.union(queues).difference(exchanges)):
            channel.queue_delete(name)  # deleting a missing queue or exchange succeeds
        for name in sorted(exchanges):
            channel.exchange_delete(name)


def _list_related(api: ManagementClient, bases: Collection[str]) -> set[str] | None:
    """Return the exchanges and queues that belong to ``bases``, or None if the management API is unavailable."""
    try:
        return {name for kind in ("exchanges", "queues") for name in api.names(kind) if belongs_to(name, bases)}
    except ManagementUnavailableError:
        return None


def _find_existing(parsed: RabbitUrl, names: Collection[str]) -> set[str]:
    """Return the names that exist as an exchange or a queue."""
    existing: set[str] = set()
    with open_channel(parsed) as channel:
        for name in names:
            for method in ("queue_declare", "exchange_declare"):
                if channel.is_closed:
                    channel = channel.connection.channel()  # a "not found" reply closes the channel

                try:
                    getattr(channel, method)(name, passive=True)
                    existing.add(name)
                except ChannelClosedByBroker as error:
                    if error.reply_code != _NOT_FOUND:
                        raise

    return existing


def read_server_properties(parsed: RabbitUrl) -> dict[str, str]:
    """Return the server's text properties from the handshake, which a BlockingConnection does not expose."""

    async def read() -> dict[str, str]:
        connection = await connect(parsed.nodes, "pillarbox lab")
        properties = connection.raw.server_properties
        await connection.close()
        return {name: value for name, value in properties.items() if isinstance(value, str)}

    loop = LoopThread("pillarbox-lab-rabbitmq")
    try:
        return loop.run(read(), seconds=60)
    except (AMQPError, OSError) as error:
        raise translate_connect_error(error, parsed) from error
    finally:
        loop.stop()


@contextmanager
def open_channel(parsed: RabbitUrl) -> Iterator[BlockingChannel]:
    """Open a channel on a new connection. Connection errors are raised as BrokerUnavailableError (PB-005)."""
    try:
        connection = pika.BlockingConnection(list(parsed.nodes))
    except (AMQPError, OSError) as error:
        raise BrokerUnavailableError(
            f"RabbitMQ at {parsed.redacted} is unreachable: {describe_error(error)}."
        ) from error

    try:
        yield connection.channel()
    except (AMQPError, OSError) as error:
        raise BrokerUnavailableError(f"RabbitMQ at {parsed.redacted}: {describe_error(error)}.") from error
    finally:
        with suppress(AMQPError):  # the connection is already lost
            if connection.is_open:
                connection.close()


class ManagementUnavailableError(Exception):
    """The management API cannot be used. The message gives the reason."""


class ManagementClient:
    """A client for RabbitMQ's management API that stops trying after the first failure.

    If a firewall drops the packets, every further request would wait for the whole timeout.
    """

    def __init__(self, url: RabbitUrl) -> None:
        self._url = url
        self._error: ManagementUnavailableError | None = None

    def queue(self, name: str) -> Mapping[str, Any]:
        """Return a queue's details, which can be a few seconds old, or an empty mapping if it does not exist."""
        return self._request(lambda api: api.get("queues", name) or {})

    def names(self, kind: str) -> Mapping[str, Mapping[str, Any]]:
        """Return the arguments of all ``"queues"`` or ``"exchanges"``, by name."""
        return self._request(lambda api: api.arguments(kind))

    def _request(self, request: Callable[[ManagementApi], Mapping[str, Any]]) -> Mapping[str, Any]:
        if self._error is None:
            try:
                return request(ManagementApi(self._url, time.monotonic() + _API_TIMEOUT))
            except BrokerError as error:
                self._error = ManagementUnavailableError(error.message.rstrip("."))
        raise self._error
