"""Reads the records that Kafka still stores, for `pillarbox reprocess`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing
from datetime import datetime
from typing import Any

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.kafka.reader import KafkaTopicReader
from pillarbox.errors import UnsafeRepairError


def read_history(
    url: str, source: str, since: datetime | None, *, timeout: float, config: Mapping[str, Any] | None = None
) -> Iterator[IncomingMessage]:
    """Implement the ``history`` hook of `pillarbox.brokers.BrokerAdapter`."""
    partition_by_key: dict[str, int] = {}
    with closing(KafkaTopicReader(url, timeout=timeout, config=config)) as reader:
        for batch in reader.read_whole(source, reader.offsets(source, since)):
            for stored, key, headers, payload in batch:
                if key and partition_by_key.setdefault(key, stored.partition) != stored.partition:
                    raise UnsafeRepairError(
                        f"A key is in two partitions of {source!r}, as after adding partitions, so it has no order."
                    )

                origin = f"{stored.partition}/{stored.offset}"
                yield IncomingMessage(source, dict(headers), payload, key, None, redelivered=True, origin=origin)
