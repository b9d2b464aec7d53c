"""Reading RabbitMQ queues, each message acknowledged on the channel that it came by."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from functools import partial
from typing import Any

from pika import spec
from pika.exceptions import AMQPError, ChannelClosedByBroker

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.dead_letters import dead_letter_headers, dead_letter_name
from pillarbox.brokers.loop_thread import ThreadedSource
from pillarbox.brokers.rabbitmq.consumer_connection import Channel, Connection, connect, settling
from pillarbox.brokers.rabbitmq.delivery_limits import refuse_delivery_limits
from pillarbox.brokers.rabbitmq.messages import (
    FRAME_OVERHEAD,
    MAX_PROPERTIES,
    RabbitDelivery,
    copy_properties,
    headers_before_retry,
    text_headers,
)
from pillarbox.brokers.rabbitmq.own_queues import DELAY_ARGUMENTS, SAFE_ARGUMENTS, OwnQueues, Queue, waiting_queue
from pillarbox.brokers.rabbitmq.refusals import NOT_FOUND, explain, reason_of
from pillarbox.brokers.rabbitmq.url import parse_rabbitmq_url
from pillarbox.brokers.retries import read_retry_headers, retry_headers, retry_name
from pillarbox.errors import (
    AccessDeniedError,
    BrokerUnavailableError,
    InvalidConsumerError,
    PillarboxError,
    SourceMissingError,
)
from pillarbox.events.message import KEY
from pillarbox.memory_limit import cap_to_memory_limit

MAX_QUEUE_NAME_BYTES = 255 - len(".86400000")  # what the queues of delays add
MAX_PREFETCH = 65_535
_ACCESS_REFUSED = 403


class RabbitSource(ThreadedSource):
    """Queues at ``amqp://`` or ``amqps://``. They must exist; the consumer's own queues for dead letters and retries
    are declared where missing (durable).

    ``prefetch`` is how many unacknowledged messages of a queue the broker hands out at most; beyond
    ``prefetch_bytes`` they stay in its hands until there is room. The others are arguments
    of new queues: ``dead_queue_arguments`` and ``retry_queue_arguments``, quorum queues by default (``{}``
    leaves it to the broker), and ``delay_queue_arguments`` for those in which a retry waits: quorum queues that pass on
    at least once (RabbitMQ 3.10). ``deadline`` (seconds) bounds each wait for the broker.
    """

    failures = (AMQPError, OSError)

    def __init__(
        self,
        url: str,
        consumer: str,
        sources: Sequence[str],
        *,
        prefetch: int = 100,
        prefetch_bytes: int = 16 * 1024 * 1024,
        deadline: float = 10.0,
        connect_timeout: float = 10.0,
        dead_queue_arguments: Mapping[str, Any] = SAFE_ARGUMENTS,
        retry_queue_arguments: Mapping[str, Any] = SAFE_ARGUMENTS,
        delay_queue_arguments: Mapping[str, Any] = DELAY_ARGUMENTS,
    ) -> None:
        if not 1 <= prefetch <= MAX_PREFETCH:
            raise InvalidConsumerError(f"prefetch is {prefetch}.", fix=f"Give a number from 1 to {MAX_PREFETCH}.")
        super().__init__("RabbitMQ", consumer, deadline)
        self._url = parse_rabbitmq_url(url, connect_timeout=connect_timeout)
        self._prefetch = prefetch
        self._prefetch_bytes = cap_to_memory_limit(prefetch_bytes)
        self._dead = {name: _queue(dead_letter_name(name, consumer), dead_queue_arguments) for name in sources}
        self._retries = {name: _queue(retry_name(name, consumer), retry_queue_arguments) for name in sources}
        self._delay_arguments = dict(delay_queue_arguments)
        # Each queue, and the source that it stands for: itself, or for a retry queue the original one.
        self._queues = {one.name: name for name, one in self._retries.items()} | {name: name for name in sources}
        self._own_queues = OwnQueues(self._url, consumer)
        self._max_properties = MAX_PROPERTIES
        self._accepted_queues: Mapping[str, str] = {}
        self._epoch = 0  # grows with every channel: a tag of an older one means another message now
        self._connection: Connection | None = None
        self._channel: Channel | None = None
        self._cancelled: asyncio.Future[str] | None = None
        self._answered: asyncio.Future[object] | None = None
        self._brake: asyncio.Future[None] | None = None

    def owns(self, incoming: IncomingMessage) -> bool:
        """False once the channel that delivered it is gone: the broker delivers it again."""
        return _delivery(incoming).epoch == self._epoch

    def acknowledge(self, done: Sequence[IncomingMessage]) -> None:
        """Acknowledge on the channel that delivered; those of a lost channel come again."""
        self.ask(self._acknowledge([_delivery(incoming) for incoming in done]))

    def dead_letter(self, incoming: IncomingMessage, reason: str, attempts: int) -> None:
        """Publish a copy to the dead-letter queue and wait for the broker's confirm."""
        added = dead_letter_headers(incoming, self.consumer, _delivery(incoming).original, reason, attempts)
        self._copy(self._dead[incoming.source], incoming, added, retry=False)

    def retry_later(self, incoming: IncomingMessage, seconds: float, reason: str, attempts: int) -> None:
        """Publish a copy to a queue in which it waits, likewise; the broker moves it to the consumer's retry queue.

        Times are rounded up to the next step of :data:`.own_queues.STEPS_MS`, a day at most.
        """
        queue = waiting_queue(self._retries[incoming.source], seconds, self._delay_arguments)
        self._copy(queue, incoming, retry_headers(_delivery(incoming).original, seconds, reason, attempts), retry=True)

    def _copy(self, queue: Queue, incoming: IncomingMessage, added: list[tuple[str, str]], *, retry: bool) -> None:
        properties = copy_properties(_delivery(incoming).properties, added, retry=retry, most=self._max_properties)
        self.ask(self._own_queues.put(queue, incoming.body, properties, self.deadline))

    # In the loop ------------------------------------------------------------------------------------------------------

    async def _acknowledge(self, deliveries: Sequence[RabbitDelivery]) -> None:
        channel = self._channel
        if channel is None or not channel.raw.is_open:
            raise BrokerUnavailableError("The connection to RabbitMQ was lost before the acknowledgement.")
        for delivery in deliveries:
            if delivery.epoch == self._epoch:
                channel.raw.basic_ack(delivery.tag)

    async def subscribe(self) -> None:
        if self._epoch == 0:
            await self._check_queues()
        # At the start, and not at the first poison message: a missing permission should show now.
        own = [*self._dead.values(), *self._retries.values()]
        await self._own_queues.declare(own)
        self._connection = self._connection or await self._connect()
        self._max_properties = self._connection.raw.params.frame_max - FRAME_OVERHEAD
        self._accepted_queues = await refuse_delivery_limits(
            self._connection, self._url, self._queues, accepted=self._accepted_queues
        )
        self._channel = channel = await self._connection.channel()
        self._epoch += 1
        self._cancelled = asyncio.get_running_loop().create_future()
        channel.raw.add_on_cancel_callback(self._on_cancel)
        await channel.ask(channel.raw.basic_qos, prefetch_count=self._prefetch)
        await self._consume(channel)

    async def _consume(self, channel: Channel) -> None:
        """Ask for all queues at once. Messages that fill the memory before the answer comes are taken for it."""
        *others, last = self._queues
        arrived = {name: partial(self._on_message, self._epoch, name, source) for name, source in self._queues.items()}
        for queue in others:
            channel.raw._consumers[queue] = arrived[queue]
            channel.raw._send_method(spec.Basic.Consume(queue=queue, consumer_tag=queue, nowait=True))
        self._answered = answered = asyncio.get_running_loop().create_future()
        channel.raw.basic_consume(last, arrived[last], callback=settling(answered))
        await self._of_queue(last, channel.answer(answered))

    async def _check_queues(self) -> None:
        self._connection = await self._connect()
        channel = await self._connection.channel()
        for queue in set(self._queues.values()):
            await self._of_queue(queue, channel.ask(channel.raw.queue_declare, queue, passive=True))
        channel.raw.close()

    async def _connect(self) -> Connection:
        return await connect(self._url.nodes, f"pillarbox consumer {self.consumer}")

    async def _of_queue(self, queue: str, answer: Awaitable[object]) -> None:
        try:
            await answer
        except ChannelClosedByBroker as error:
            queue = next((name for name in self._queues if f"'{name}'" in error.reply_text), queue)
            if error.reply_code == NOT_FOUND:
                raise SourceMissingError(
                    f"RabbitMQ at {self._url.redacted} has no queue {queue!r}: {error.reply_text}."
                ) from error
            if error.reply_code == _ACCESS_REFUSED:
                raise AccessDeniedError(
                    f"RabbitMQ refused access to the queue {queue!r}: {error.reply_text}."
                ) from error
            raise

    async def until_lost(self) -> str:
        assert self._channel is not None
        assert self._cancelled is not None
        ends: list[asyncio.Future[Any]] = [self._channel.closed, self._cancelled]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        return reason_of(self._channel.closed.result()) if self._channel.closed.done() else self._cancelled.result()

    async def leave(self) -> None:
        connection, self._connection, self._channel = self._connection, None, None
        self._epoch += 1
        self.forget()
        if connection is not None:
            await connection.close()

    def _on_message(
        self, epoch: int, queue: str, source: str, _channel: Any, method: Any, properties: Any, body: bytes
    ) -> None:
        if epoch != self._epoch:
            return
        delivery = RabbitDelivery(epoch, method.delivery_tag, method.exchange, method.routing_key, properties)
        headers = text_headers(properties.headers)
        attempts, due = 0, 0.0
        if queue != source:
            waited = read_retry_headers(headers)
            attempts, due = waited.attempts, waited.due
            properties.headers = headers_before_retry(properties.headers or {})
            headers = text_headers(properties.headers)
            delivery = delivery._replace(before=waited.position)
        redelivered = bool(method.redelivered)
        self.deliver(IncomingMessage(source, headers, body, headers.get(KEY), delivery, redelivered, attempts, due))

    def _on_cancel(self, _frame: object) -> None:
        # The broker ends a subscription when its queue is deleted, or its node goes away.
        if self._cancelled is not None and not self._cancelled.done():
            self._cancelled.set_result("the broker cancelled it; was the queue deleted?")

    def deliver(self, incoming: IncomingMessage) -> None:
        """RabbitMQ counts messages and not bytes: what is too much is not read from the connection."""
        super().deliver(incoming)
        if self._connection is None or self._answered is None or not self._full():
            return
        settling(self._answered)(None)
        if self._brake is None or self._brake.done():
            self._brake = asyncio.ensure_future(self._connection.read_slowly(self._full))

    def _full(self) -> bool:
        return self.arrived_bytes >= self._prefetch_bytes

    async def close_others(self) -> None:
        await self._own_queues.close()

    def explain(self, error: Exception) -> PillarboxError:
        return explain(error, self._url.redacted)


def _delivery(incoming: IncomingMessage) -> RabbitDelivery:
    assert isinstance(incoming.position, RabbitDelivery)
    return incoming.position


def _queue(name: str, arguments: Mapping[str, Any]) -> Queue:
    if len(name.encode()) > MAX_QUEUE_NAME_BYTES:
        raise InvalidConsumerError(
            f"The queue's name {name!r} is longer than {MAX_QUEUE_NAME_BYTES} bytes.",
            fix="Shorten the consumer's name.",
        )
    return Queue(name, dict(arguments))
