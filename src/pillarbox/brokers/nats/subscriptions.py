"""Reads the pending messages and the open pull requests of JetStream consumers."""

from __future__ import annotations

import time
from contextlib import closing
from urllib.parse import unquote

from nats.js.api import ConsumerInfo

from pillarbox.brokers.nats.jetstream import BlockingApi, JetStreamApi
from pillarbox.brokers.nats.url import may_route
from pillarbox.brokers.subscriptions import Destinations, KnownConsumers, Subscription, SubscriptionReport


def read_subscriptions(
    url: str, destinations: Destinations, consumers: KnownConsumers, *, timeout: float
) -> SubscriptionReport:
    """Implement the ``subscriptions`` component of `pillarbox.brokers.BrokerAdapter`."""
    with closing(BlockingApi(url, name="status", timeout=timeout)) as api:
        return api.call(_read_report, sorted({destination.name for destination in destinations}), consumers)


async def _read_report(api: JetStreamApi, names: list[str], consumers: KnownConsumers) -> SubscriptionReport:
    streams = {name: await api.destination_streams(name) for name in names}
    sources = {source for _, source in consumers}
    consumed_streams = {stream for source in sources for stream in await api.stream_names(source)}

    subscriptions = []
    for stream in sorted(consumed_streams.union(*streams.values())):
        names_in_stream = [name for name in names if stream in streams[name]]
        for info in await _list_consumers(api, stream):
            subjects = info.config.filter_subjects or [info.config.filter_subject or ">"]
            consumer = unquote(info.name.rsplit("@", 1)[0])  # Pillarbox names its durables "consumer@source".
            routed = [name for name in names_in_stream if any(may_route(name, subject) for subject in subjects)]
            if not routed and (consumer, subjects[0]) not in consumers:
                continue

            members = _count_members(info)
            waiting = (info.num_pending or 0) + (info.num_ack_pending or 0)
            age = await _read_oldest_age(api, info, subjects[0]) if waiting else 0.0
            subscription = Subscription(
                consumer=consumer,
                source=",".join(subjects),
                members=members,
                waiting=waiting,
                oldest_age=age,
                destinations=routed,
                position=str(info.delivered.consumer_seq) if info.delivered else "",
                is_other_client="@" not in info.name,
            )
            subscriptions.append(subscription)

    return SubscriptionReport(subscriptions, searched=[name for name in names if streams[name]])


async def _list_consumers(api: JetStreamApi, stream: str) -> list[ConsumerInfo]:
    consumers: list[ConsumerInfo] = []
    while page := await api.list_consumers(stream, offset=len(consumers)):
        consumers += page
    return consumers


async def _read_oldest_age(api: JetStreamApi, info: ConsumerInfo, subject: str) -> float | None:
    """Return the age of the first undelivered message. Some of the delivered messages may be finished."""
    if not info.num_pending or info.delivered is None:
        return None

    first = await api.next_message(info.stream_name, subject, info.delivered.stream_seq + 1)
    if not first or not first.time:
        return None
    return max(0.0, time.time() - first.time.timestamp())


def _count_members(info: ConsumerInfo) -> int | None:
    """Count the processes that are waiting for messages. A busy process has no open request, and is not counted."""
    if info.config.deliver_subject:
        return int(bool(info.push_bound))
    if info.num_waiting:
        return info.num_waiting
    return None if info.num_ack_pending else 0
