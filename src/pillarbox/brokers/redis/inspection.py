"""Reads the members and the lag of Redis consumer groups."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Any

from pillarbox.brokers.redis.client import RedisClient, to_dict
from pillarbox.brokers.redis.entries import group_state_key
from pillarbox.brokers.subscriptions import Destinations, KnownConsumers, Subscription, SubscriptionReport


def read_subscriptions(
    url: str, destinations: Destinations, consumers: KnownConsumers, *, timeout: float
) -> SubscriptionReport:
    """Implement the ``subscriptions`` component of `pillarbox.brokers.BrokerAdapter`."""
    deadline = time.monotonic() + timeout
    names = {destination.name for destination in destinations}
    keys = sorted(names | {source for _, source in consumers})
    subscriptions = []
    with closing(RedisClient(url, timeout)) as client:
        types = client.call(*(("TYPE", key) for key in keys), deadline=deadline)
        streams = [key for key, key_type in zip(keys, types, strict=True) if key_type == b"stream"]
        for stream in streams:
            for subscription in _read_groups(client, stream, deadline):
                if stream in names:
                    subscriptions.append(subscription._replace(destinations=[stream]))
                elif (subscription.consumer, stream) in consumers:
                    subscriptions.append(subscription)

    return SubscriptionReport(subscriptions, [stream for stream in streams if stream in names])


def read_oldest_entry_age(url: str, streams: Sequence[str], timeout: float) -> float:
    """Return the age in seconds of the oldest entry in these streams, or 0 if they are empty."""
    commands = [("XRANGE", stream, "-", "+", "COUNT", 1) for stream in streams]
    with closing(RedisClient(url, timeout)) as client:
        (now, _), *replies = client.call(("TIME",), *commands, deadline=time.monotonic() + timeout)
    stored_at = [int(entries[0][0].partition(b"-")[0]) / 1000 for entries in replies if entries]
    return int(now) - min(stored_at, default=int(now))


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
