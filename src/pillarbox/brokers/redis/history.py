"""Reads the entries that a stream still has, for `pillarbox reprocess`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from typing import Final

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.redis.client import RedisClient
from pillarbox.brokers.redis.entries import decode_entry
from pillarbox.events.message import KEY

_PAGE_SIZE: Final = 100  # The server runs no other command while it reads a page.


def read_history(url: str, source: str, since: datetime | None, *, timeout: float) -> Iterator[IncomingMessage]:
    """Implement the ``history`` hook of `pillarbox.brokers.BrokerAdapter`."""
    start = "-" if since is None else str(int(since.timestamp() * 1000))
    with closing(RedisClient(url, timeout)) as client:
        while entries := client.call(("XRANGE", source, start, "+", "COUNT", _PAGE_SIZE))[0]:
            for entry_id, fields in entries:
                headers, body = decode_entry(fields)
                origin = entry_id.decode()
                yield IncomingMessage(source, headers, body, headers.get(KEY), None, redelivered=True, origin=origin)

            start = f"({origin}"
