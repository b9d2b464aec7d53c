"""Dead letters in a RabbitMQ queue. They are looked at without an acknowledgement, so that they stay."""

from __future__ import annotations

from collections.abc import Iterator

import pika
from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import AMQPError, ChannelClosedByBroker, NackError, UnroutableError

from pillarbox.brokers.dead_letters import (
    DeadLetterMessage,
    ReplayRequest,
    dead_letter_name,
    replay_headers,
    without_dead_letter_headers,
)
from pillarbox.brokers.loop_thread import LoopThread
from pillarbox.brokers.rabbitmq.consumer_connection import connect
from pillarbox.brokers.rabbitmq.delivery_limits import refuse_delivery_limits
from pillarbox.brokers.rabbitmq.messages import FRAME_OVERHEAD, copy_properties, text_headers
from pillarbox.brokers.rabbitmq.refusals import NOT_FOUND, explain, reason_of
from pillarbox.brokers.rabbitmq.url import parse_rabbitmq_url
from pillarbox.brokers.rabbitmq.wire import LosslessHeaders
from pillarbox.brokers.retries import retry_name
from pillarbox.errors import BrokerUnavailableError, SourceMissingError
from pillarbox.events.message import KEY


class _PikaConnection(LosslessHeaders, pika.SelectConnection):  # type: ignore[misc]
    pass


class RabbitDeadLetters:
    """The queue ``<source>.<consumer>.dead``. One leaves it by the acknowledgement that follows its copy.

    While it is open, what it has looked at is not to be seen by others; then it is back in its old place (marked as
    redelivered; a quorum queue also counts it as a delivery).
    """

    _looking: BlockingChannel
    _sending: BlockingChannel

    def __init__(self, url: str, consumer: str, source: str, *, deadline: float = 10.0) -> None:
        """``url`` is ``amqp://`` or ``amqps://``."""
        self._url = parse_rabbitmq_url(url, connect_timeout=deadline)
        for node in self._url.nodes:
            node.blocked_connection_timeout = deadline
            node.client_properties = {"connection_name": f"pillarbox dead-letters {consumer}", "product": "Pillarbox"}
        self._dead = dead_letter_name(source, consumer)
        self._retry = retry_name(source, consumer)
        self._deadline = deadline
        self._connection: pika.BlockingConnection | None = None

    def open(self) -> None:
        """Connect. SourceMissingError (PB-042) when one of the consumer's two queues is not there.

        Raises DeliveryLimitError (PB-140) if reading the dead letters could make RabbitMQ drop them.
        """
        try:
            self._connection = pika.BlockingConnection(list(self._url.nodes), _impl_class=_PikaConnection)
            self._looking, self._sending = self._connection.channel(), self._connection.channel()
            self._sending.confirm_delivery()
            for queue in (self._dead, self._retry):
                self._looking.queue_declare(queue, passive=True)
            self._check_delivery_limit()
        except (AMQPError, OSError) as error:
            if isinstance(error, ChannelClosedByBroker) and error.reply_code == NOT_FOUND:
                raise SourceMissingError(
                    f"RabbitMQ at {self._url.redacted} has no queue {queue!r}.",
                    fix="Check the names of consumer and source; the consumer makes the queue when it starts.",
                ) from error
            raise explain(error, self._url.redacted) from error

    def _check_delivery_limit(self) -> None:
        async def check() -> None:
            connection = await connect(self._url.nodes, "pillarbox delivery limit check")
            try:
                await refuse_delivery_limits(connection, self._url, [self._dead])
            finally:
                await connection.close()

        loop = LoopThread("pillarbox-delivery-limit")
        try:
            loop.ask(check(), 3 * self._deadline)
        finally:
            loop.stop()

    def messages(self) -> Iterator[DeadLetterMessage]:
        """Those that are in the queue now, from its head."""
        try:
            waiting = self._looking.queue_declare(self._dead, passive=True).method.message_count
            for number in range(waiting):
                method, properties, body = self._looking.basic_get(self._dead)
                if method is None:
                    return
                headers = text_headers(properties.headers)
                handle = (method.delivery_tag, properties, body)
                yield DeadLetterMessage(str(number), headers.get(KEY), headers, len(body), handle)
        except (AMQPError, OSError) as error:
            raise self._away(error) from error

    def send(self, message: DeadLetterMessage, request: ReplayRequest) -> None:
        """Publish a copy to the consumer's retry queue and wait for the confirm."""
        _, properties, body = message.handle
        properties.headers = without_dead_letter_headers(properties.headers or {})
        room = self._sending.connection._impl.params.frame_max - FRAME_OVERHEAD
        again = copy_properties(properties, replay_headers(message, request), retry=True, most=room)
        try:
            self._sending.basic_publish("", self._retry, body, again, mandatory=True)
        except (UnroutableError, NackError) as error:
            raise BrokerUnavailableError(f"The queue {self._retry!r} did not take it: {error}.") from error
        except (AMQPError, OSError) as error:
            raise self._away(error) from error

    def remove(self, message: DeadLetterMessage, request: ReplayRequest) -> None:
        """Acknowledge it. Who wanted it, and why, is in the log and in the copy's ``retryReason``."""
        tag, _, _ = message.handle
        try:
            self._looking.basic_ack(tag)
        except (AMQPError, OSError) as error:
            raise self._away(error) from error

    def close(self) -> None:
        """Close the connection: the broker puts back what was looked at."""
        if self._connection is not None and self._connection.is_open:
            try:
                self._connection.close()
            except (AMQPError, OSError):
                return  # it is closed all the same, and they are back

    def _away(self, error: Exception) -> BrokerUnavailableError:
        return BrokerUnavailableError(f"RabbitMQ at {self._url.redacted}: {reason_of(error)}.")
