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

    return SubscriptionReport(subscriptions, searched=[stream for stream in streams if stream in names])


def read_oldest_entry_age(url: str, streams: Sequence[str], timeout: float) -> float:
    """Return the age in seconds of the oldest entry in these streams, or 0 if they are empty."""
    commands = [("XRANGE", stream, "-", "+", "COUNT", 1) for stream in streams]
    with closing(RedisClient(url, timeout)) as client:
        (now, _), *replies = client.call(("TIME",), *commands, deadline=time.monotonic() + timeout)

    stored_at = [_first_entry_time_ms(entries) / 1000 for entries in replies if entries]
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
    if not unread:
        unread_count = 0
    elif group["lag"] is None:
        unread_count = length
    else:
        unread_count = min(group["lag"], length)

    oldest_entries = pending or unread
    oldest_ms = _first_entry_time_ms(oldest_entries) if oldest_entries else now_ms

    fields = to_dict(state)
    hosts = _list_member_hosts(fields, now_ms)
    members = len(hosts) if fields else None  # A group without this state belongs to another program.

    return Subscription(
        consumer=consumer,
        source=stream,
        members=members,
        waiting=group["pending"] + unread_count,
        oldest_age=max(0, now_ms - oldest_ms) / 1000,
        hosts=sorted(set(hosts)),
        position=f"{group['last-delivered-id'].decode()} {group['pending']}",
        is_other_client=not fields,
    )


def _first_entry_time_ms(entries: Sequence[Any]) -> int:
    """Return when the server stored the first of these entries. An entry's ID begins with that time."""
    entry_id, *_ = entries[0]
    return int(entry_id.partition(b"-")[0])


def _list_member_hosts(group_state: Mapping[str, bytes], now_ms: int) -> list[str]:
    """Return the host of each member whose lease has not expired."""
    hosts = []
    for name, lease in group_state.items():
        if not name.startswith("member:"):
            continue

        renewed_ms, duration_ms = map(int, lease.split())
        if abs(now_ms - renewed_ms) < duration_ms:
            hosts.append(name.split(":")[1])

    return hosts
