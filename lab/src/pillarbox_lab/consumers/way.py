"""What every way of consuming is given, and the shape of what it is."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from pillarbox.brokers.registry import Broker
from pillarbox.consumer import Consumer, ConsumerSettings
from pillarbox_lab.plans import Column
from pillarbox_lab.processes.child import LabConnection


@dataclass(frozen=True, slots=True)
class Consuming:
    """``name`` is the consumer's group, or the queue's; ``database`` and ``broker`` are URLs.

    ``workers`` handle at the same time, of at most ``limit`` messages that are fetched at once. ``options`` are those
    of the product's source. ``output`` is the destination of the events that it makes itself, if any.
    """

    name: str
    database: str
    broker: str
    source: str
    workers: int
    limit: int
    options: Mapping[str, Any]
    output: Sequence[Any] = ()

    @property
    def reads_from(self) -> str | Broker:
        """The URL; for RocketMQ, which the product has no source for, the lab's own reader."""
        if not self.broker.startswith("rocketmq:"):
            return self.broker
        from pillarbox_lab.clients.rocketmq import TopicReader

        return TopicReader(self.broker)

    def with_inbox(self) -> Consumer:
        """The product's consumer, without a handler yet."""
        return Consumer(
            self.name,
            database=self.database,
            broker=self.reads_from,
            sources=[self.source],
            broker_options=self.options,
            settings=ConsumerSettings(workers=self.workers, prefetch=max(self.limit, self.workers)),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Way(Column):
    """``run`` consumes until the lab says that it is enough. ``effects`` are what it is to do once for each event."""

    run: Callable[[Consuming, LabConnection], None]
    effects: tuple[Literal["row", "output", "sms"], ...] = ("row",)
    inbox: bool = False
