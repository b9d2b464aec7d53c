"""The operators' view of Redis: a consumer's dead letters, and the members and lag of consumer groups."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import Any, Final

from pillarbox.brokers.dead_letters import DeadLetterMessage, ReplayRequest, dead_letter_name, replay_headers
from pillarbox.brokers.redis.client import RedisClient, to_dict
from pillarbox.brokers.redis.entries import copy_entry, decode_entry, group_state_key
from pillarbox.brokers.redis.publisher import RedisPublisher
from pillarbox.brokers.retries import retry_name
from pillarbox.brokers.subscriptions import Destinations, KnownConsumers, Subscription, SubscriptionReport
from pillarbox.errors import SourceMissingError
from pillarbox.events.message import KEY

_PAGE_SIZE: Final = 50


class RedisDeadLetters:
    """Implements `pillarbox.brokers.DeadLetterQueue` for the stream ``<source>.<consumer>.dead``."""

    def __init__(self, url: str, consumer: str, source: str, *, timeout: float = 10.0) -> None:
        self._client = RedisClient(url, timeout)
        self._publisher = RedisPublisher(url, timeout=timeout)
        self._description = f"a consumer {consumer!r} of {source!r}"
        self._stream = dead_letter_name(source, consumer)
        self._retry_stream = retry_name(source, consumer)

    def open(self) -> None:
        """Connect. Raise SourceMissingError if no such consumer has ever run."""
        if self._client.call(("EXISTS", self._stream, self._retry_stream)) == [0]:
            raise SourceMissingError(
                f"{self._client.name} has no streams for {self._description}.",
                fix="Check the consumer and source names. The consumer creates its streams when it starts.",
            )

    def messages(self) -> Iterator[DeadLetterMessage]:
        """Yield the entries that are in the stream now, oldest first. ``location`` is the entry's ID."""
        (newest,) = self._client.call(("XREVRANGE", self._stream, "+", "-", "COUNT", 1))
        start = b"-"
        while newest:
            (page,) = self._client.call(("XRANGE", self._stream, start, newest[0][0], "COUNT", _PAGE_SIZE))
            for entry_id, fields in page:
                headers, body = decode_entry(fields)
                yield DeadLetterMessage(entry_id.decode(), headers.get(KEY), headers, len(body), fields)
            if len(page) < _PAGE_SIZE:
                return
            start = b"(" + page[-1][0]

    def send(self, message: DeadLetterMessage, request: ReplayRequest) -> None:
        self._publisher.append(self._retry_stream, copy_entry(message.handle, replay_headers(message, request)))

    def remove(self, message: DeadLetterMessage, request: ReplayRequest) -> None:
        self._client.call(("XDEL", self._stream, message.location))

    def close(self) -> None:
        self._client.close()
        self._publisher.close()


def read_subscriptions(
    url: str, destinations: Destinations, consumers: KnownConsumers, *, timeout: float
) -> SubscriptionReport:
    """Implement the ``subscriptions`` component of `pillarbox.brokers.BrokerAdapter`."""
    deadline, names = time.monotonic() + timeout, {destination.name for destination in destinations}
    keys = sorted(names | {source for _, source in consumers})
    subscriptions = []
    with closing(RedisClient(url, timeout)) as client:
        types = client.call(*(("TYPE", key) for key in keys), deadline=deadline)
        streams = [key for key, key_type in zip(keys, types, strict=True) if key_type == b"stream"]
        for stream in streams:
            for subscription in _read_groups(client, stream, deadline):
                retry_stream = retry_name(stream, subscription.consumer)
                if client.call(("EXISTS", retry_stream), deadline=deadline) == [1]:
                    retries = sum(group.waiting for group in _read_groups(client, retry_stream, deadline))
                    subscription = subscription._replace(waiting=subscription.waiting + retries)
                if stream in names:
                    subscriptions.append(subscription._replace(destinations=[stream]))
                elif (subscription.consumer, stream) in consumers:
                    subscriptions.append(subscription)
    return SubscriptionReport(subscriptions, [stream for stream in streams if stream in names])


def _read_groups(client: RedisClient, stream: str, deadline: float) -> list[Subscription]:
    (groups,) = client.call(("XINFO", "GROUPS", stream), deadline=deadline)
    return [_read_group(client, stream, to_dict(group), deadline) for group in groups]


def _read_group(client: RedisClient, stream: str, group: Mapping[str, Any], deadline: float) -> Subscription:
    consumer = group["name"].decode("utf-8", "replace")
    (seconds, microseconds), length, pending, unread, state = client.call(
        ("TIME",),
        ("XLEN", stream),
        ("XPENDING", stream, group["name"], "-", "+", 1),
        ("XRANGE", stream, b"(" + group["last-delivered-id"], "+", "COUNT", 1),
        ("HGETALL", group_state_key(stream, consumer)),
        deadline=deadline,
    )
    now_ms = int(seconds) * 1000 + int(microseconds) // 1000
    # After entries were deleted, Redis reports no lag, and some versions report too much. The length is an upper bound.
    unread_count = min(length if group["lag"] is None else group["lag"], length) if unread else 0
    # An entry's ID begins with the time at which the server stored it.
    oldest_ms = int((pending or unread)[0][0].partition(b"-")[0]) if pending or unread else now_ms
    fields = to_dict(state)
    leases = {name: map(int, value.split()) for name, value in fields.items() if name.startswith("member:")}
    hosts = [name.split(":")[1] for name, (renewed, duration) in leases.items() if abs(now_ms - renewed) < duration]
    members = len(hosts) if fields else None  # A group without this state belongs to another program.
    age = max(0, now_ms - oldest_ms) / 1000
    return Subscription(consumer, stream, members, group["pending"] + unread_count, age, hosts=sorted(set(hosts)))
