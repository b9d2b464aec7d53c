"""Inspects streams for settings that can lose acknowledged messages."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

from nats.js.api import DiscardPolicy, RetentionPolicy, StorageType, StreamConfig

from pillarbox.brokers.nats.jetstream import BlockingApi, JetStreamApi
from pillarbox.brokers.subscriptions import Destinations
from pillarbox.support.text.wording import age


def inspect_streams(url: str, destinations: Destinations, *, timeout: float) -> dict[str, list[str]]:
    """Return the streams that store these destinations, each with the ways in which it can lose messages."""
    subjects = {subject for destination in destinations for subject in (destination.name, f"{destination.name}.>")}
    with closing(BlockingApi(url, name="doctor", timeout=timeout)) as api:
        streams: set[str] = set()
        for subject in subjects:
            streams.update(api.call(JetStreamApi.stream_names, subject))

        infos = {stream: api.call(JetStreamApi.stream_info, stream) for stream in sorted(streams)}

    return {stream: list(_find_risks(info.config)) for stream, info in infos.items() if info}


def _find_risks(config: StreamConfig) -> Iterator[str]:
    if config.storage == StorageType.MEMORY:
        yield "it is stored in memory, so a restart loses its events"
    if config.num_replicas == 1:
        yield "it has one replica, so a disk or power failure can lose events"
    if config.discard == DiscardPolicy.OLD and max(config.max_msgs or 0, config.max_bytes or 0) > 0:
        yield "when it is full it discards its oldest events"
    if config.max_msgs_per_subject > 0 and not config.discard_new_per_subject:
        yield f"it keeps only {config.max_msgs_per_subject:,} events of each subject"
    if config.max_age:
        yield f"it discards events after {age(config.max_age)}, even unread ones"
    if config.retention == RetentionPolicy.INTEREST:
        yield "it discards events while it has no consumer"
