"""Restores the order of a durable's messages after a takeover or a lost connection.

JetStream delivers new messages while earlier ones still wait for their ``ack_wait`` to expire. The order is safe only
if this process has *all* of the durable's unacknowledged messages. The server's count of those messages proves that
once. From then on, consecutive delivery numbers prove that no message went to another process or was lost in transit.

A delivery does not say when it was sent. After a freeze, the socket can contain deliveries that another process has
since received and acknowledged, and counting those would hide missing messages. So the order is restored only once for
each connection. A later gap in the delivery numbers ends the connection, and so does a freeze.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.nats.durables import Durable, UnackedMessages
from pillarbox.brokers.nats.jetstream import JetStreamApi
from pillarbox.errors import BrokerUnavailableError

_CHECK_SECONDS: Final = 0.05
_PULLS_PER_ACK_WAIT: Final = 10
_PAUSE_CHECKS_PER_ACK_WAIT: Final = 10
_MAX_ACK_WAITS: Final = 3
_MIN_REDELIVERY_BATCH: Final = 100
_MAX_PAUSE_FRACTION: Final = 2 / 3  # of ack_wait; the rest can pass before a delivery is reported as in progress
_RECONNECT_FIX: Final = "No action is needed. The consumer reconnects to keep the events in order."


class MissingMessagesError(BrokerUnavailableError):
    """Another client keeps earlier messages of the durable."""


class Resequencer:
    """Passes messages to ``deliver`` in stream order. It runs on the event loop's thread.

    Attributes:
        pull_limit: How many messages to pull while earlier ones are missing. None if none are missing.
    """

    def __init__(self, durable: Durable, unacked: UnackedMessages, deliver: Callable[[IncomingMessage], None]) -> None:
        self.pull_limit: int | None = 0
        self._durable = durable
        self._unacked = unacked
        self._deliver = deliver
        self._waiting: list[IncomingMessage] = []
        self._last_number = 0
        self._expirations = 0
        self._checked_at = 0.0
        self._max_pause = _MAX_PAUSE_FRACTION * durable.ack_wait
        self._has_gap = asyncio.Event()

    def add(self, incoming: IncomingMessage, number: int) -> None:
        """Accept a message and its delivery number, which JetStream calls the consumer sequence."""
        is_next = number == self._last_number + 1 and self._expirations == self._unacked.expirations
        may_have_expired = time.monotonic() - self._checked_at > self._max_pause
        if self.pull_limit is None and is_next and not may_have_expired:
            self._last_number = number
            self._deliver(incoming)
            return

        self.pull_limit = 0
        self._waiting.append(incoming)
        self._has_gap.set()

    def drop_waiting(self) -> None:
        """Stop reporting the waiting messages as in progress, so that the server redelivers them."""
        while self._waiting:
            self._unacked.release(self._waiting.pop().position)

    async def run(self, api: JetStreamApi, wake_puller: Callable[[], None], on_complete: Callable[[], object]) -> None:
        """Restore the order once, and then wait for a gap or a freeze.

        Raises:
            MissingMessagesError: The earlier messages do not arrive.
            BrokerUnavailableError: The connection must end, because its deliveries may have expired.
        """
        await self._wait_for_missing(api, wake_puller)

        for incoming in sorted(self._waiting, key=lambda incoming: incoming.position.sequence):
            self._deliver(incoming)
        self._waiting.clear()
        self.pull_limit = None
        wake_puller()
        on_complete()

        self._has_gap.clear()
        while not self._has_gap.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(self._durable.ack_wait / _PAUSE_CHECKS_PER_ACK_WAIT):
                    await self._has_gap.wait()
            self._check_pause(time.monotonic())

        raise BrokerUnavailableError(
            f"A delivery from {self._durable} has expired or gone to another process.", fix=_RECONNECT_FIX
        )

    async def _wait_for_missing(self, api: JetStreamApi, wake_puller: Callable[[], None]) -> None:
        durable = self._durable
        pull_at = progress_at = self._checked_at = time.monotonic()
        fewest_missing = None
        while True:
            missing = await self._count_missing(api)
            now = time.monotonic()
            self._check_pause(now)
            if not missing:
                return

            if fewest_missing is None or missing < fewest_missing:
                fewest_missing = missing
                progress_at = now

            if now - progress_at > _MAX_ACK_WAITS * durable.ack_wait:
                raise MissingMessagesError(
                    f"Another client of the durable {durable.name!r} keeps {missing} earlier messages.",
                    fix="Stop that client. If order does not matter, set ConsumerSettings(competing=True).",
                )

            # A pull cannot ask only for redeliveries. To buffer few new messages, pull slowly until redeliveries begin.
            if self._waiting and self._waiting[-1].redelivered:
                self.pull_limit = min(missing, max(_MIN_REDELIVERY_BATCH, missing // 4))
            elif now >= pull_at:
                self.pull_limit = 1
                pull_at = now + durable.ack_wait / _PULLS_PER_ACK_WAIT

            wake_puller()
            await asyncio.sleep(_CHECK_SECONDS)

    def _check_pause(self, now: float) -> None:
        """End the connection if a delivery could have expired since the previous check."""
        seconds = now - self._checked_at
        if seconds > self._max_pause:
            raise BrokerUnavailableError(
                f"Reading {self._durable} was interrupted for {seconds:.1f} s, so deliveries may have expired.",
                fix=_RECONNECT_FIX,
            )
        self._checked_at = now

    async def _count_missing(self, api: JetStreamApi) -> int:
        """Return how many unacknowledged messages this process lacks. The result may be too high, but not too low."""
        earlier = set(self._unacked.prune_and_list())
        self._expirations = self._unacked.expirations
        received = len(self._waiting)

        info = await api.consumer_info(self._durable.stream, self._durable.name)
        if info is None or info.created != self._durable.created:
            raise BrokerUnavailableError(f"The consumer {self._durable.name!r} has been deleted or recreated.")
        if info.ack_floor is None or info.delivered is None or info.num_ack_pending is None:
            raise BrokerUnavailableError(f"NATS did not report the position of the consumer {info.name!r}.")

        # The server's count may not include a message that arrived or was acknowledged during the request.
        sequences = {
            delivery.sequence
            for delivery in earlier.intersection(self._unacked.prune_and_list())
            if self._durable.has_sent(delivery) and delivery.sequence > info.ack_floor.stream_seq
        }
        self._last_number = info.delivered.consumer_seq
        missing = info.num_ack_pending - len(sequences)
        arrived_during_request = len(self._waiting) - received
        return max(missing, arrived_during_request)
