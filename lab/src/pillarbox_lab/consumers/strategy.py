"""The definition of a consumer strategy, and the configuration that it runs with."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from pillarbox import Consumer, ConsumerSettings
from pillarbox.brokers.registry import BrokerAdapter
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox_lab.isolated_consumer import IsolatedConsumer
from pillarbox_lab.plans import MatrixColumn
from pillarbox_lab.processes.child import LabConnection


@dataclass(frozen=True, slots=True)
class ConsumerConfig:
    """The configuration of one consumer process.

    Attributes:
        name: The name of the consumer group or queue.
        database: The URL of the consumer's database.
        broker: The URL of the broker.
        source: The topic or queue to read.
        workers: The number of messages to handle concurrently.
        limit: The maximum number of messages to fetch at once.
        options: Broker-specific consumer options, passed to `Consumer` as `broker_options`.
        output: The positional arguments of the `Destination` to which the consumer publishes. Empty if the consumer
            publishes nothing.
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
    def broker_or_reader(self) -> str | ResolvedBroker:
        """The broker URL, or the lab's own reader for RocketMQ, which Pillarbox cannot consume from."""
        if not self.broker.startswith("rocketmq:"):
            return self.broker
        from pillarbox_lab.clients.rocketmq import TopicReader

        adapter = BrokerAdapter(source=lambda url, consumer, sources, **_: TopicReader(self.broker, sources[0]))
        return ResolvedBroker("rocketmq", adapter, url=self.broker)

    def create_inbox_consumer(self) -> Consumer:
        """Return a Pillarbox consumer that has no handlers yet."""
        return IsolatedConsumer(
            self.name,
            database=self.database,
            broker=self.broker_or_reader,
            sources=[self.source],
            broker_options=self.options,
            settings=ConsumerSettings(workers=self.workers, prefetch=max(self.limit, self.workers)),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerStrategy(MatrixColumn):
    """A way to consume events. The lab tests each strategy by injecting faults into it.

    Attributes:
        run: Consumes messages until the lab requests a stop.
        effects: The effects that must happen exactly once for each event: a notification row in the database
            (``row``), an event in another topic (``output``), or a simulated text message (``sms``).
        uses_inbox: Whether the strategy deduplicates events with an inbox.
    """

    run: Callable[[ConsumerConfig, LabConnection], None]
    effects: tuple[Literal["row", "output", "sms"], ...] = ("row",)
    uses_inbox: bool = False
