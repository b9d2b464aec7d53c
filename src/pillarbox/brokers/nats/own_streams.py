"""A consumer's own subjects and streams, for dead letters and retries: their names, and copies into them.

The subjects are not ``<source>.<consumer>.dead`` as elsewhere: a stream with the subjects ``orders.>`` would take the
dead letters of ``orders`` as well, and give them to everybody who reads it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from hashlib import blake2b
from typing import Final
from urllib.parse import quote

import nats.errors

from pillarbox.brokers.dead_letters import fit_headers
from pillarbox.brokers.nats.connection import FAILURES, Connection, reason_of
from pillarbox.brokers.nats.headers import size_of, written
from pillarbox.brokers.nats.unfinished import NatsDelivery
from pillarbox.brokers.nats.verdicts import verdict
from pillarbox.brokers.nats.writing import MSG_ID
from pillarbox.brokers.publishing import Confirmed
from pillarbox.errors import BrokerUnavailableError

DEAD_STREAM: Final = "pillarbox-dead"
RETRY_STREAM: Final = "pillarbox-retry"
DEAD_SUBJECTS: Final = "pillarbox.dead.>"
RETRY_SUBJECTS: Final = "pillarbox.retry.>"

MAX_HEADER_BYTES: Final = 64 * 1024 - 1_000
"""The server takes 64 KiB of headers, less what it and the message's id need."""

_PLAIN: Final = "!#$&'()+,:;=@[]^`{|}~"


def durable_of(consumer: str, source: str) -> str:
    """The consumer's name at the server for one of its sources; no dots, asterisks and the like are allowed there.

    One for each: with one for all, a process of an older version would get events of a source that it does not know.

    >>> durable_of("stock", "orders"), durable_of("stock.v2", "orders.*")
    ('stock@orders', 'stock%2Ev2@orders%2E%2A')
    """
    return f"{_token(consumer)}@{_token(source)}"


def dead_subject(source: str, consumer: str) -> str:
    """Where the consumer's dead letters of a source go.

    >>> dead_subject("orders.*", "stock")
    'pillarbox.dead.stock.orders.%2A'
    """
    return f"pillarbox.dead.{_token(consumer)}.{_tail(source)}"


def retry_subject(source: str, consumer: str) -> str:
    """Where a message of a source waits to come to this consumer again."""
    return f"pillarbox.retry.{_token(consumer)}.{_tail(source)}"


def copy_id(subject: str, original: NatsDelivery) -> str:
    """The same for a copy that is made again, and for no other: all consumers share a stream, which drops repetitions.

    Shorter than the id that a relay gave the original, so that there is room for it.
    """
    return blake2b(f"{subject} {original.place} {original.stored}".encode(), digest_size=16).hexdigest()


def _token(text: str) -> str:
    return quote(text, safe="").replace(".", "%2E")


def _tail(source: str) -> str:
    return quote(source, safe=f".{_PLAIN}")


async def put(
    connection: Connection,
    subject: str,
    body: bytes,
    headers: Mapping[str, str],
    added: Mapping[str, str],
    *,
    msg_id: str | None,
    seconds: float,
) -> None:
    """Publish a copy and wait for its stream; BrokerUnavailableError (PB-005) when it is not safely there.

    Runs on the event loop's thread. ``msg_id``: the same copy made again, after a crash before the original was
    acknowledged, is dropped by the server.
    """
    own = {} if msg_id is None else {MSG_ID: msg_id}
    room = connection.max_payload - len(body) - (size_of(own) - size_of({}))
    wire = fitting(headers, added, min(MAX_HEADER_BYTES, room)) | own
    try:
        answer = await connection.request(subject, body, timeout=seconds, headers=wire)
        outcome = verdict(json.loads(answer.data), subject)
    except nats.errors.NoRespondersError as error:
        raise BrokerUnavailableError(f"No stream has the subject {subject!r}: was it deleted?") from error
    except (*FAILURES, ValueError) as error:
        raise BrokerUnavailableError(f"The copy for {subject!r} was not acknowledged: {reason_of(error)}.") from error
    if not isinstance(outcome, Confirmed):
        raise BrokerUnavailableError(f"The stream of {subject!r} did not take it: {outcome.reason}.")


def fitting(headers: Mapping[str, str], added: Mapping[str, str], most: int) -> dict[str, str]:
    """The headers as they travel, in ``most`` bytes; see :func:`.dead_letters.fit_headers`."""
    return written([*fit_headers(headers, added, lambda all_: size_of(written([*all_.items()])) <= most).items()])
