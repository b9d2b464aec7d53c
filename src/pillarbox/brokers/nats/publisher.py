"""The NATS publisher. It publishes to JetStream streams and waits for their acknowledgements."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import nats.errors
from nats.aio.msg import Msg

from pillarbox.brokers.durability import NotDurableError
from pillarbox.brokers.loop_thread import LoopThread, ThreadedPublisher
from pillarbox.brokers.nats.connection import Connection, connect
from pillarbox.brokers.nats.errors import (
    CLIENT_ERRORS,
    classify_ack,
    describe_error,
    forbidden,
    no_leader,
    no_stream,
    too_large,
)
from pillarbox.brokers.nats.headers import encoded_size, publish_headers
from pillarbox.brokers.nats.inspection import StreamGuard
from pillarbox.brokers.nats.jetstream import JetStreamApi
from pillarbox.brokers.nats.url import NatsUrl, parse_nats_url, publish_subject_error, subject_of
from pillarbox.brokers.ordering import STOP_SENDING_FRACTION, QueuedBatch, QueuedMessage, SendQueue
from pillarbox.brokers.publishing import (
    Confirmed,
    FailureScope,
    InFlightBatch,
    Outcome,
    PublisherCapabilities,
    Rejected,
    Unavailable,
    Unknown,
    to_unavailable,
)
from pillarbox.errors import PillarboxError
from pillarbox.events.message import Message
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.brokers.nats")

WINDOW_MESSAGES: Final = 1_000
WINDOW_BYTES: Final = 16 * 1024 * 1024
"""The limits on messages that are sent but not acknowledged yet. Higher limits are not faster. They only increase the
number of messages that may or may not have been stored when a connection is lost."""

NO_RESPONDERS: Final = "503"  # the status with which NATS answers if nothing listens on the subject
_MAX_SUBJECTS_TO_DIAGNOSE: Final = 20


class InFlightMessage(NamedTuple):
    """A message that was sent and has no response yet."""

    queued: QueuedMessage
    subject: str
    size: int


class PublisherSession:
    """Owns the connection, reconnects on demand, and sends batches. Private methods run on the event loop's thread.

    Unconfirmed messages fail after ``timeout`` seconds. ``on_connected`` receives the result of `describe_server`.
    """

    def __init__(self, url: NatsUrl, *, timeout: float, on_connected: Callable[[str, str, str], None]) -> None:
        self._loop = LoopThread("pillarbox-nats")
        self._on_connected = on_connected
        self._url = url
        self._timeout = timeout
        self._connect_seconds = min(5.0, timeout / (2 * len(url.hosts)))
        self._queue = SendQueue()
        self._connection: Connection | None = None
        self._guard: StreamGuard  # Each connection has its own.
        self._connect_lock = asyncio.Lock()
        self._reply_prefix = ""
        self._first_server_index = 0
        self._last_reply_id = 0
        self._in_flight: dict[int, InFlightMessage] = {}
        self._in_flight_bytes = 0
        self._wake = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._no_responders_by_subject: dict[str, list[InFlightMessage]] = {}
        self._sender: asyncio.Task[None] | None = None

    @property
    def alive(self) -> bool:
        return self._loop.alive

    def connect(self, timeout: float) -> None:
        self._loop.run(self._ensure_connected(), timeout)

    def submit(self, batch: QueuedBatch) -> QueuedBatch:
        self._loop.call_soon(self._begin, batch)
        return batch

    def stop(self) -> None:
        self._loop.stop(self._close())

    def _begin(self, batch: QueuedBatch) -> None:
        loop = asyncio.get_running_loop()
        batch.timers = [
            loop.call_later(self._timeout * STOP_SENDING_FRACTION, self._on_timeout_near, batch),
            loop.call_later(self._timeout, self._expire, batch),
        ]
        self._queue.begin(batch)
        if self._sender is None or self._sender.done():
            self._sender = self._spawn(self._send_all())
        self._wake.set()

    async def _close(self) -> None:
        """Close the connection. In-flight messages get the outcome ``Unknown``."""
        if self._sender is not None:
            self._sender.cancel()

        self._abandon_in_flight("the publisher was closed")
        self._fail_all(Unavailable("the publisher was closed"))

        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.shut_down()

    # Sending

    async def _send_all(self) -> None:
        this_task = asyncio.current_task()
        # nats-py may ignore a task's cancellation, so this task also exits once another task has become the sender.
        while self._sender is this_task:
            await self._wake.wait()
            self._wake.clear()
            while self._sender is this_task and self._has_room:
                queued = self._queue.next_message()
                if queued is None:
                    break

                try:
                    await self._send(queued)
                except asyncio.CancelledError:
                    self._queue.fail(queued, Unavailable("not sent: the connection was lost"))
                    raise

    @property
    def _has_room(self) -> bool:
        return len(self._in_flight) < WINDOW_MESSAGES and self._in_flight_bytes < WINDOW_BYTES

    async def _send(self, queued: QueuedMessage) -> None:
        message = queued.message
        subject = subject_of(message)
        subject_error = publish_subject_error(subject)
        if subject_error is not None:
            self._queue.fail(queued, Rejected(subject_error, scope="event", certain=True))
            return

        try:
            connection = await self._ensure_connected()
        except PillarboxError as error:
            self._fail_all(to_unavailable(error))  # otherwise every message would try to connect and time out
            return

        try:
            await self._guard.require_durable(message.destination, subject)
        except PillarboxError as error:
            await self._refuse(connection, queued, error)
            return

        if queued.batch.outcomes[queued.position] is not None:
            return  # the batch expired while connecting

        headers = publish_headers(message, subject, self._url)
        size = encoded_size(headers) + len(message.payload)
        if size > connection.max_payload:
            self._queue.fail(queued, too_large(size, connection.max_payload))
            return

        await self._publish(connection, InFlightMessage(queued, subject, size), headers)

    async def _refuse(self, connection: Connection, queued: QueuedMessage, error: PillarboxError) -> None:
        """Fail a message whose stream is not durable, or has not reported its settings."""
        destination = queued.message.destination
        if isinstance(error, NotDurableError):
            refusal = Rejected(error.message, scope="route", certain=True, cause="not-durable")
            self._apply_outcome(queued, refusal)
            return

        try:
            async with asyncio.timeout(self._timeout * 0.2):
                await connection.flush()
        except CLIENT_ERRORS as failure:
            self._drop_connection(connection, f"no answer: {describe_error(failure)}")
            self._fail_all(to_unavailable(error))
            return

        # The server answers, but not for this stream. Otherwise each of its messages would wait for the timeout.
        for other in [queued, *self._queue.ready]:
            if other.message.destination == destination:
                self._queue.fail(other, no_leader(subject_of(other.message)))

    async def _publish(self, connection: Connection, sent: InFlightMessage, headers: dict[str, str]) -> None:
        self._last_reply_id += 1
        reply_id = self._last_reply_id
        self._in_flight[reply_id] = sent
        self._in_flight_bytes += sent.size

        payload = sent.queued.message.payload
        reply = f"{self._reply_prefix}{reply_id}"
        try:
            await connection.publish(sent.subject, payload, reply=reply, headers=headers)
        except (nats.errors.BadSubjectError, nats.errors.BadHeaderError) as error:
            reason = f"cannot be written: {describe_error(error)}"
            self._complete(reply_id, Rejected(reason, scope="event", certain=True))
        except CLIENT_ERRORS as error:  # raised before any part of the message is written
            self._complete(reply_id, Unavailable(f"not sent: {describe_error(error)}"))
            self._drop_connection(connection, describe_error(error))

    # Responses

    async def _on_response(self, response: Msg) -> None:
        reply_id = int(response.subject.rpartition(".")[2])
        sent = self._in_flight.get(reply_id)
        if sent is None:
            return  # a late response for a message that already has an outcome

        if response.headers and response.headers.get("Status") == NO_RESPONDERS:
            self._pop_in_flight(reply_id)
            self._diagnose_later(sent)
            return

        try:
            ack = json.loads(response.data)
        except ValueError:
            ack = {}

        sent.queued.batch.responses += 1
        self._complete(reply_id, classify_ack(ack, sent.subject))

    def _complete(self, reply_id: int, outcome: Outcome) -> None:
        sent = self._pop_in_flight(reply_id)
        if sent is not None:
            self._apply_outcome(sent.queued, outcome)

    def _apply_outcome(self, queued: QueuedMessage, outcome: Outcome) -> None:
        if isinstance(outcome, Rejected) and outcome.cause in ("destination-missing", "not-durable"):
            # An operator may create or correct the stream. The messages that are ready now use the old answer.
            asyncio.get_running_loop().call_soon(self._guard.forget, queued.message.destination)

        if isinstance(outcome, Confirmed):
            self._queue.confirm(queued, outcome)
        elif isinstance(outcome, Rejected) and outcome.scope == "route" and not queued.message.routing_key:
            # The rejection applies to every message with this subject. Because there is no routing key, the subject is
            # the destination's name, so the rejection counts for the whole destination.
            self._queue.fail(queued, replace(outcome, scope="destination", certain=True))
        else:
            self._queue.fail(queued, outcome)

        self._wake.set()

    def _pop_in_flight(self, reply_id: int) -> InFlightMessage | None:
        sent = self._in_flight.pop(reply_id, None)
        if sent is not None:
            self._in_flight_bytes -= sent.size
            self._wake.set()
        return sent

    def _on_violation(self, text: str) -> None:
        """Reject the messages whose subject appears in a permission error. The error's ``text`` is in lowercase.

        The server does not send any other response for these messages.
        """
        for reply_id, sent in list(self._in_flight.items()):
            if f'"{sent.subject.lower()}"' in text:
                self._complete(reply_id, forbidden(text))

    # Explaining "no responders": either the subject has no stream, or its stream has no leader

    def _diagnose_later(self, sent: InFlightMessage) -> None:
        waiting = self._no_responders_by_subject.setdefault(sent.subject, [])
        waiting.append(sent)
        if len(waiting) == 1:
            self._spawn(self._diagnose(sent.subject))

    async def _diagnose(self, subject: str) -> None:
        outcome = await self._explain_no_responders(subject)
        for sent in self._no_responders_by_subject.pop(subject, []):
            sent.queued.batch.responses += 1
            self._apply_outcome(sent.queued, outcome)

    async def _explain_no_responders(self, subject: str) -> Outcome:
        connection = self._connection
        if connection is None:
            return Unavailable("the connection was lost")

        try:
            streams = await JetStreamApi(connection, min(2.0, self._timeout / 4)).stream_names(subject)
        except PillarboxError as error:
            scope: FailureScope = "broker" if connection.ended.is_set() else "destination"
            return replace(to_unavailable(error), scope=scope)

        return no_leader(subject) if streams else no_stream(subject)

    # Timeouts

    def _on_timeout_near(self, batch: QueuedBatch) -> None:
        if not batch.pending:
            return

        # Messages with the same key are sent one at a time, so a batch can be slow although the server responds.
        # In that case, stop sending, and use the remaining time to wait for the messages in flight.
        if batch.responses:
            self._queue.stop_sending(batch)
        self._spawn(self._diagnose_missing_responses(batch))

    async def _diagnose_missing_responses(self, batch: QueuedBatch) -> None:
        """Find out why responses are missing.

        Either the server is down, or a subject has no stream but has core NATS (non-JetStream) subscribers. Those
        subscribers receive the message, but do not acknowledge it.
        """
        connection = self._connection
        if connection is None:
            return

        try:
            async with asyncio.timeout(self._timeout * 0.2):
                await connection.flush()
                subjects = {sent.subject for sent in self._in_flight.values() if sent.queued.batch is batch}
                for subject in sorted(subjects)[:_MAX_SUBJECTS_TO_DIAGNOSE]:
                    outcome = await self._explain_no_responders(subject)
                    if isinstance(outcome, Rejected):
                        self._fail_in_flight(batch, outcome, subject)
        except CLIENT_ERRORS as error:
            self._drop_connection(connection, f"no answer: {describe_error(error)}")

    def _expire(self, batch: QueuedBatch) -> None:
        if not batch.pending:
            return

        timeout_reason = f"no acknowledgement within {self._timeout:g} s"
        reachable = self._connection is not None  # `_diagnose_missing_responses` drops an unresponsive connection
        scope: FailureScope = "destination" if reachable else "broker"
        self._fail_in_flight(batch, Unknown(timeout_reason, scope=scope))
        self._queue.fail_remaining(batch, Unavailable(f"not sent within {self._timeout:g} s"))
        self._wake.set()

    def _fail_in_flight(self, batch: QueuedBatch, outcome: Outcome, subject: str | None = None) -> None:
        for reply_id, sent in list(self._in_flight.items()):
            if sent.queued.batch is batch and subject in (None, sent.subject):
                self._complete(reply_id, outcome)

    def _fail_all(self, outcome: Outcome) -> None:
        for batch in list(self._queue.batches):
            self._queue.fail_remaining(batch, outcome)

    # The connection

    async def _ensure_connected(self) -> Connection:
        async with self._connect_lock:
            connection = self._connection
            if connection is not None and not connection.ended.is_set():
                return connection

            if connection is not None:
                failure = connection.failure or OSError("the connection was lost")
                self._drop_connection(connection, describe_error(failure))

            connection = await connect(
                self._url,
                "pillarbox relay",
                first=self._first_server_index,
                seconds=self._connect_seconds,
                on_violation=self._on_violation,
            )
            self._on_connected(*connection.describe_server())

            self._reply_prefix = f"{connection.new_inbox()}."
            await connection.subscribe(f"{self._reply_prefix}*", cb=self._on_response)
            self._guard = StreamGuard(JetStreamApi(connection, min(2.0, self._timeout / 4)))
            self._connection = connection
            self._spawn(self._watch_connection(connection))
            return connection

    async def _watch_connection(self, connection: Connection) -> None:
        await connection.ended.wait()
        self._drop_connection(connection, describe_error(connection.failure or OSError("the server closed it")))

    def _drop_connection(self, connection: Connection, reason: str) -> None:
        if connection is not self._connection:
            return

        self._connection = None
        self._first_server_index += 1  # another server of the cluster may be available
        connection.abort()
        _log.warning("NATS at %s: the connection was lost: %s", self._url.redacted, reason)
        self._abandon_in_flight(f"the connection was lost: {reason}")

        if self._sender is not None and self._sender is not asyncio.current_task():
            # The sender may be stuck in the client, which waits forever for a full socket buffer to drain.
            self._sender.cancel()
            self._sender = self._spawn(self._send_all())

    def _abandon_in_flight(self, text: str) -> None:
        """Give in-flight messages the outcome ``Unknown``. Unsent messages stay queued for the next connection."""
        abandoned = list(self._in_flight.values())
        self._in_flight = {}
        self._in_flight_bytes = 0

        for sent in abandoned:
            self._queue.fail(sent.queued, Unknown(text))
        self._wake.set()

    def _spawn(self, coroutine: Any) -> asyncio.Task[None]:
        task: asyncio.Task[None] = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return

        error = task.exception()
        if error is not None:
            _log.error("NATS at %s: %r", self._url.redacted, error, exc_info=error)


class NatsPublisher(ThreadedPublisher[PublisherSession]):
    """Publishes each message to the subject that its destination names, and waits for its stream's acknowledgement.

    The publisher does not create streams, so a subject without a stream is rejected. With ``deduplicate=yes``, it
    sends the event ID and the subject as the message ID, so the server discards duplicates within its duplicate window.
    """

    capabilities = PublisherCapabilities(
        scheme="nats", positions=True, headers=True, one_in_flight_per_key=True, pipelining=True
    )

    def __init__(self, url: str, *, timeout: float) -> None:
        """``url`` has the form ``nats://user:password@host:4222``. Comma-separated hosts are tried in turn."""
        self._url = parse_nats_url(url)
        super().__init__(f"NATS at {self._url.redacted}", self._url.identify(), timeout)

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        """Publish the messages and wait for their outcomes. Messages with the same key are sent one at a time.

        ``unordered`` contains the indexes of the messages that do not need to stay in order.
        """
        if not messages:
            return []

        batch = self._ensure_session().submit(QueuedBatch(messages, unordered))
        batch.done.wait(self._timeout)
        return batch.results()

    def begin(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> InFlightBatch:
        """Start publishing a batch without waiting. Messages with the same key stay in order across batches."""
        batch = self._ensure_session().submit(QueuedBatch(messages, unordered))
        return lambda seconds: batch.results() if batch.done.wait(seconds) else None

    def _start_session(self, timeout: float) -> PublisherSession:
        return PublisherSession(self._url, timeout=timeout, on_connected=self._on_connected)
