"""Reading JetStream: pulls from the streams of the sources, passes messages on, and keeps them ours."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final, Literal, get_args

from nats.aio.msg import Msg

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.dead_letters import dead_letter_headers
from pillarbox.brokers.loop_thread import ThreadedSource
from pillarbox.brokers.nats.connection import FAILURES, Connection, connect, reason_of
from pillarbox.brokers.nats.headers import read, read_losslessly
from pillarbox.brokers.nats.own_streams import RETRY_STREAM, copy_id, dead_subject, put, retry_subject
from pillarbox.brokers.nats.pulling import PREFETCH_BYTES, Puller
from pillarbox.brokers.nats.server_consumers import Durable, Server
from pillarbox.brokers.nats.unfinished import NatsDelivery, Unfinished
from pillarbox.brokers.nats.url import parse_nats_url
from pillarbox.brokers.retries import read_retry_headers, retry_headers, without_retry_headers
from pillarbox.brokers.subjects import flaw
from pillarbox.errors import BrokerUnavailableError, InvalidConsumerError, PillarboxError
from pillarbox.events.message import KEY
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.brokers.nats")

Start = Literal["all", "new"]

MAX_PREFETCH: Final = 10_000
MAX_ACK_PENDING: Final = 20_000
"""What all members of a consumer may hold together; the server's own default of 1,000 is ten of them."""

_SOON: Final = 0.005
"""Seconds. A retry that is due so soon is not sent back to wait."""

LOOK_SECONDS: Final = 1.0
"""For so long after a look at them, the consumers at the server are taken to be the same ones."""

_NOTICE_SECONDS: Final = 0.03
_NAK, _PROGRESS = b"-NAK", b"+WPI"


class NatsSource(ThreadedSource):
    """Subjects, or patterns such as ``orders.*``, of JetStream streams at ``nats://host:port?stream=NAME``. The streams
    must exist; the consumers at the server, and the streams ``pillarbox-dead`` and ``pillarbox-retry``, are made.

    ``prefetch`` is how many messages are held unacknowledged. ``ack_wait`` (seconds) is how long the messages of a
    killed process stay with it; handlers may take longer. It counts, as ``start``, where the consumer is new: ``all``
    reads what is there, ``new`` only what comes. ``deadline`` (seconds) bounds each wait for the server.
    """

    failures = FAILURES

    def __init__(
        self,
        url: str,
        consumer: str,
        sources: Sequence[str],
        *,
        prefetch: int = 500,
        ack_wait: float = 30.0,
        start: Start = "all",
        deadline: float = 5.0,
    ) -> None:
        if not 1 <= prefetch <= MAX_PREFETCH:
            raise InvalidConsumerError(f"prefetch is {prefetch}.", fix=f"Give a number from 1 to {MAX_PREFETCH:,}.")
        if not 0.5 <= ack_wait <= 86_400:
            raise InvalidConsumerError(f"ack_wait is {ack_wait:g} s.", fix="Give seconds from 0.5 to 86,400.")
        if start not in get_args(Start):
            raise InvalidConsumerError(f"start is {start!r}.", fix="Say 'all' or 'new'.")
        for source in sources:
            if (wrong := flaw(source)) is not None:
                raise InvalidConsumerError(f"Nothing can be read from {source!r}: {wrong}.", fix="Correct `sources`.")
        self._url = parse_nats_url(url)
        super().__init__(f"NATS at {self._url.redacted}", consumer, deadline)
        self._sources = tuple(sources)
        self._prefetch = prefetch
        self._unfinished = Unfinished()
        # What a consumer at the server is to be like where there is none of this name yet.
        self._wanted = {
            "ack_policy": "explicit",
            "ack_wait": int(ack_wait * 1e9),
            "max_deliver": -1,  # how often is for the consumer to say, and the server tells nobody
            "max_ack_pending": MAX_ACK_PENDING,
            "deliver_policy": start,
            "replay_policy": "instant",
        }
        self._connection: Connection | None = None
        self._durables: list[Durable] = []
        self._made: dict[tuple[str, str], str] = {}  # by stream and durable, as it was at the last look
        self._looked_at: dict[tuple[str, str], float] = {}
        self._pullers: list[Puller] = []
        self._attempt = 0
        self._closing = False

    def poll(self, timeout: float, limit: int) -> list[IncomingMessage]:
        """What has arrived; deliveries go on in the other thread, which also keeps them ours."""
        return [incoming for incoming in super().poll(timeout, limit) if self.owns(incoming)]

    def owns(self, incoming: IncomingMessage) -> bool:
        """False once the server has not heard of it for its ack_wait: it comes again, perhaps elsewhere."""
        return self._unfinished.owns(_delivery(incoming))

    def acknowledge(self, done: Sequence[IncomingMessage]) -> None:
        """Tell the server that they are finished."""
        self.ask(self._acknowledge([_delivery(incoming) for incoming in done]))

    def dead_letter(self, incoming: IncomingMessage, reason: str, attempts: int) -> None:
        """Publish a copy to the stream of dead letters, acknowledged."""
        added = dead_letter_headers(incoming, self.consumer, _delivery(incoming).original, reason, attempts)
        self._copy(dead_subject(incoming.source, self.consumer), incoming, added)

    def retry_later(self, incoming: IncomingMessage, seconds: float, reason: str, attempts: int) -> None:
        """Publish a copy to the retry stream, likewise. The server gives it out, and is told how long to wait."""
        added = retry_headers(_delivery(incoming).original, seconds, reason, attempts)
        self._copy(retry_subject(incoming.source, self.consumer), incoming, added)

    def _copy(self, subject: str, incoming: IncomingMessage, added: Sequence[tuple[str, str]]) -> None:
        self.ask(self._put(subject, incoming, dict(added)))

    # In the loop ------------------------------------------------------------------------------------------------------

    async def _put(self, subject: str, incoming: IncomingMessage, added: dict[str, str]) -> None:
        if self._connection is None:
            raise BrokerUnavailableError("The connection to NATS is lost.")
        delivery = _delivery(incoming)
        name, headers = copy_id(subject, delivery), read_losslessly(delivery.headers)
        if delivery.stream == RETRY_STREAM:
            headers = without_retry_headers(headers)
        await put(self._connection, subject, incoming.body, headers, added, msg_id=name, seconds=self.deadline)

    async def _acknowledge(self, deliveries: Sequence[NatsDelivery]) -> None:
        """Tell the server that these are finished, and wait until it has read that; BrokerUnavailableError when it has not.

        Also of one that was given to somebody else meanwhile: its effect is committed.
        """
        for delivery in deliveries:
            self._unfinished.release(delivery)
        for puller in self._pullers:
            puller.look()  # there may be room for more
        connection = self._connection
        if connection is None or connection.ended.is_set():
            raise BrokerUnavailableError("The connection to NATS was lost before the acknowledgement.")
        try:
            async with asyncio.timeout(self.deadline):
                await self._look_again(connection, deliveries)
                for delivery in filter(self._is_known, deliveries):
                    await connection.publish(delivery.reply)
                await connection.flush()
        except FAILURES as error:
            raise BrokerUnavailableError(f"The acknowledgement did not reach NATS: {reason_of(error)}.") from error

    def _is_known(self, delivery: NatsDelivery) -> bool:
        """False for one of a consumer that was made again since, perhaps with its stream. It is finished here without a
        word: the server would take that for the new message of the same sequence, which nobody has applied yet."""
        return self._made[delivery.stream, delivery.durable] == delivery.made

    async def _look_again(self, connection: Connection, deliveries: Sequence[NatsDelivery]) -> None:
        """A member that is full asks for no messages, and so is not told when its consumer is deleted."""
        server = Server(connection, self._url, self.deadline / 10)
        for durable in {(one.stream, one.durable) for one in deliveries}:
            if time.monotonic() - self._looked_at.get(durable, 0.0) >= LOOK_SECONDS:
                with suppress(PillarboxError, *FAILURES):  # an API that is busy must not hold acknowledgements up
                    self._made[durable] = await server.made(*durable) or self._made[durable]
                self._looked_at[durable] = time.monotonic()

    # Setting up -------------------------------------------------------------------------------------------------------

    async def subscribe(self) -> None:
        connection = await connect(
            self._url, f"pillarbox consumer {self.consumer}", first=self._attempt, seconds=self.deadline
        )
        self._attempt += 1
        try:
            self._durables = await self._find_durables(Server(connection, self._url, self.deadline))
        except BaseException:
            await connection.farewell()
            raise
        self._made |= {(one.stream, one.name): one.made for one in self._durables}
        self._connection = connection

    async def _find_durables(self, server: Server) -> list[Durable]:
        streams = {source: await server.stream_of(source) for source in self._sources}
        await server.own_streams(max([await server.replicas_of(stream) for stream in set(streams.values())]))
        # A message that waits there for its time is pending; they must not use up what may be.
        retry = {**self._wanted, "max_ack_pending": -1, "deliver_policy": "all"}
        found = [await server.durable(at, self.consumer, source, self._wanted) for source, at in streams.items()]
        return found + [await server.durable(RETRY_STREAM, self.consumer, source, retry) for source in streams]

    async def until_lost(self) -> str:
        connection = self._connection
        assert connection is not None
        self._pullers = [self._puller(connection, durable) for durable in self._durables]
        works: list[asyncio.Task[None]] = [asyncio.ensure_future(puller.run()) for puller in self._pullers]
        works.append(asyncio.ensure_future(self._keep(connection)))
        lost: asyncio.Task[bool] = asyncio.ensure_future(connection.ended.wait())
        try:
            await asyncio.wait([*works, lost], return_when=asyncio.FIRST_COMPLETED)
            for work in works:
                if work.done():
                    work.result()
            return reason_of(connection.failure or OSError())
        finally:
            self._pullers = []
            for task in (*works, lost):
                task.cancel()
            # A puller lets what is on its way arrive first.
            await asyncio.wait([*works, lost], timeout=2.0)

    def _puller(self, connection: Connection, durable: Durable) -> Puller:
        async def deliver(message: Msg) -> None:
            await self._on_message(connection, durable, message)

        share = max(1, self._prefetch // len(self._sources))

        def room() -> int:
            if self._closing or self._unfinished.size >= PREFETCH_BYTES:
                return 0
            return max(0, share - self._unfinished.count(durable.stream, durable.name))

        return Puller(connection, durable.stream, durable.name, most=share, room=room, deliver=deliver)

    # Messages ---------------------------------------------------------------------------------------------------------

    async def _on_message(self, connection: Connection, durable: Durable, message: Msg) -> None:
        headers = read(message.headers)
        facts = message.metadata
        made, stored = self._made[durable.stream, durable.name], facts.timestamp.timestamp()
        delivery = NatsDelivery(
            durable.stream, durable.name, facts.sequence.stream, message.reply, "", made, stored, message.headers
        )
        attempts, due = 0, 0.0
        if durable.retries:
            waited = read_retry_headers(headers)
            left = waited.due - time.time()
            if left > _SOON:
                await connection.publish(message.reply, _NAK + b" " + json.dumps({"delay": int(left * 1e9)}).encode())
                return
            headers, attempts, due = without_retry_headers(headers), waited.attempts, waited.due
            delivery = delivery._replace(before=waited.position)
        self._unfinished.take(delivery, durable.ack_wait, len(message.data))
        redelivered = facts.num_delivered > 1 and not durable.retries
        key = headers.get(KEY)
        self.deliver(IncomingMessage(durable.source, headers, message.data, key, delivery, redelivered, attempts, due))

    async def _keep(self, connection: Connection) -> None:
        """Tell the server of all that is held, three times within the time that it waits."""
        wait = min(durable.ack_wait for durable in self._durables)
        while True:  # at once after a reconnect, which took some of the time
            if held := self._unfinished.all():
                since = time.monotonic()
                async with asyncio.timeout(wait / 3):
                    for delivery in filter(self._is_known, held):
                        await connection.publish(delivery.reply, _PROGRESS)
                    await connection.flush()  # its answer comes after the server has read what was before it
                self._unfinished.extend(held, since)
            await asyncio.sleep(wait / 3)

    # Leaving ----------------------------------------------------------------------------------------------------------

    async def unsubscribe(self) -> None:
        """What is not finished goes to others at once, in order, and not only when the server has waited for it."""
        self._closing = True
        connection = self._connection
        held = self._unfinished.all()
        if connection is not None and not connection.ended.is_set() and held:
            try:
                async with asyncio.timeout(1.0):
                    # The server still knows the requests that nobody listens to any more. It notices with the first
                    # message that comes back, and puts that one behind those that have come back by then.
                    firsts = {(one.stream, one.durable): one for one in reversed(held)}.values()
                    await self._refuse(connection, firsts)
                    await asyncio.sleep(_NOTICE_SECONDS)
                    await self._refuse(connection, [one for one in held if one not in firsts])
            except FAILURES as error:
                _log.warning(
                    "consumer %s: %d messages come again when NATS has waited for them: %s",
                    self.consumer,
                    len(held),
                    reason_of(error),
                )
        for delivery in held:
            self._unfinished.release(delivery)
        await self.leave()

    async def _refuse(self, connection: Connection, deliveries: Iterable[NatsDelivery]) -> None:
        for delivery in filter(self._is_known, deliveries):
            await connection.publish(delivery.reply, _NAK)
        await connection.flush()

    async def leave(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.farewell()

    def explain(self, error: Exception) -> PillarboxError:
        return BrokerUnavailableError(f"NATS at {self._url.redacted}: {reason_of(error)}.")


def _delivery(incoming: IncomingMessage) -> NatsDelivery:
    assert isinstance(incoming.position, NatsDelivery)
    return incoming.position
