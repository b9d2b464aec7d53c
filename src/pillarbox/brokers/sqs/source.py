"""Receives messages from SQS for a consumer, and lists and replays its dead letters."""

from __future__ import annotations

import math
import random
import threading
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Literal

from pillarbox.brokers import dead_letters, retries
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.dead_letters import DeadLetterMessage, ReplayRequest
from pillarbox.brokers.sqs.client import MAX_ENTRIES, Client, RequestError, call_within, parse_aws_url
from pillarbox.brokers.sqs.encoding import decode, group_id
from pillarbox.brokers.sqs.queues import (
    CONSUMER_TAG,
    MAX_RETENTION_SECONDS,
    MIN_RECEIVE_LIMIT,
    Delivery,
    HeldMessages,
    Queue,
    describe_queue,
    ensure_own_queue,
    find_queue,
    own_queue_name,
    read_consumer_name,
    send_copy,
    wait_for_consumer_name,
)
from pillarbox.errors import DeliveryLimitError, InvalidConsumerError, SourceMissingError
from pillarbox.events.message import ID, KEY
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.brokers.sqs")

LONG_POLL_SECONDS: Final = 4
"""How long a request waits for messages. A longer wait would save requests, but delay the exit of the process."""

_SHORT_POLL_PAUSE_SECONDS: Final = 0.2
_MAX_DELAY_SECONDS: Final = 900  # SQS's limit for the delay of a new message
_MAX_VISIBILITY_SECONDS: Final = 43_000  # SQS's limit is 12 hours, counted from the delivery
_MAX_RECEIVED_TOGETHER: Final = 50
_MAX_BUFFER_BYTES: Final = 16 * 1024 * 1024
_PAGE_MESSAGES: Final = 1_000


class SqsSource:
    """Implements `pillarbox.brokers.Source` for SQS. One thread receives from each queue and from each retry queue.

    Args:
        url: ``sqs://REGION?account=ID``, or an ``sns://`` URL to read queues in its region and account.
        consumer: The consumer's name.
        sources: The names of the queues to read. They must exist.
        visibility_timeout: The time in seconds until the messages of a killed process are redelivered. A handler may
            run for longer than this. The queue's own visibility timeout is not used.
        timeout: The timeout of each request, in seconds.
    """

    def __init__(
        self, url: str, consumer: str, sources: Sequence[str], *, visibility_timeout: int = 30, timeout: float = 10.0
    ) -> None:
        if not isinstance(visibility_timeout, int) or not 2 <= visibility_timeout <= 3_600:
            raise InvalidConsumerError(
                f"visibility_timeout is {visibility_timeout!r}.", fix="Use a whole number of seconds from 2 to 3,600."
            )
        if timeout <= 0:
            raise InvalidConsumerError(f"timeout is {timeout:g} s.", fix="Use a positive number of seconds.")
        self._client = Client(parse_aws_url(url), "sqs", timeout + LONG_POLL_SECONDS)
        self._consumer = consumer
        self._sources = tuple(sources)
        self._visibility_timeout = visibility_timeout
        self._timeout = timeout
        self._queues: dict[tuple[str, str], Queue] = {}  # keyed by the source, and "source", "retry" or "dead"
        self._receivers: list[threading.Thread] = []
        self._outages: dict[str, str] = {}
        self._held: HeldMessages
        self._changed = threading.Condition()  # guards the next four attributes
        self._buffer: deque[IncomingMessage] = deque()
        self._wanted = 0  # The receivers fill the buffer up to the limit of the latest poll.
        self._acknowledged_at = float("-inf")
        self._closed = False

    @property
    def outage_reason(self) -> str:
        """Why a queue cannot be read, or an empty string."""
        return next(iter(self._outages.copy().values()), "")

    def open(self) -> None:
        """Look up the queues, and create the dead-letter and retry queues if they do not exist.

        Raises:
            DeliveryLimitError: A queue's redrive policy could remove events that never failed (PB-140).
            InvalidConsumerError: A queue belongs to another consumer, or would delete failed events early (PB-041).
        """
        for source in self._sources:
            call_within(3 * self._timeout, partial(self._prepare_queues, source))
            self._refuse_unsafe_queues(source)
        self._held = HeldMessages(self._client, self._visibility_timeout, self._timeout)
        for (source, kind), queue in list(self._queues.items()):
            if kind != "dead":
                name = f"pillarbox-sqs-{queue.name}"
                thread = threading.Thread(target=self._keep_receiving, args=(source, kind), name=name, daemon=True)
                self._receivers.append(thread)
                thread.start()

    def poll(self, timeout: float, limit: int) -> list[IncomingMessage]:
        with self._changed:
            self._wanted = limit
            self._changed.notify_all()
            self._changed.wait_for(lambda: limit and self._buffer, timeout)
            messages = [self._buffer.popleft() for _ in range(min(limit, len(self._buffer)))]
            self._changed.notify_all()
        return [incoming for incoming in messages if self.owns(incoming)]

    def owns(self, incoming: IncomingMessage) -> bool:
        """Return False if the message's visibility timeout has ended. SQS then delivers it again."""
        delivery: Delivery = incoming.position
        return delivery.lease.is_valid

    def acknowledge(self, done: Sequence[IncomingMessage]) -> None:
        self._acknowledged_at = time.monotonic()  # Keep the receivers from starting a long poll meanwhile.
        self._held.delete([incoming.position for incoming in done])
        with self._changed:
            self._acknowledged_at = time.monotonic()
            self._changed.notify_all()

    def dead_letter(self, incoming: IncomingMessage, reason: str, attempts: int) -> None:
        added = dead_letters.dead_letter_headers(incoming, self._consumer, reason, attempts)
        call_within(self._timeout, partial(self._send_copy, incoming, "dead", dict(added), 0))

    def retry_later(self, incoming: IncomingMessage, seconds: float, reason: str, attempts: int) -> None:
        seconds = min(seconds, MAX_RETENTION_SECONDS / 2)  # SQS would otherwise delete the retry before it is handled.
        added = retries.retry_headers(incoming.origin, seconds, reason, attempts)
        delay = min(math.ceil(max(seconds, 0.0)), _MAX_DELAY_SECONDS)
        call_within(self._timeout, partial(self._send_copy, incoming, "retry", dict(added), delay))

    def close(self) -> None:
        """Release the unacknowledged messages, so that another process receives them immediately."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        receivers, self._receivers = self._receivers, []
        if not receivers:
            self._client.close()
            return

        def close_after_receivers() -> None:
            deadline = time.monotonic() + LONG_POLL_SECONDS + 0.5
            for thread in receivers:
                thread.join(max(0.0, deadline - time.monotonic()))
            self._client.close()

        self._held.close()
        # A waiting request can still receive messages, which its thread then releases. If the process exited before
        # that, they would stay hidden for the visibility timeout. Python waits for a non-daemon thread.
        with suppress(RuntimeError):  # The interpreter is already shutting down.
            threading.Thread(target=close_after_receivers, name="pillarbox-sqs-close", daemon=False).start()

    def _prepare_queues(self, source: str) -> None:
        queue = self._queues[source, "source"] = describe_queue(self._client, source, self._client.url.account)
        kinds: tuple[Literal["dead", "retry"], ...] = ("retry", "dead")
        for kind in kinds:
            name = own_queue_name(source, kind)
            self._queues[source, kind] = ensure_own_queue(self._client, name, queue, self._consumer)

    def _refuse_unsafe_queues(self, source: str) -> None:
        retry_queue = self._queues[source, "retry"]
        owner = call_within(3 * self._timeout, partial(wait_for_consumer_name, self._client, retry_queue))
        if owner != self._consumer:
            problem = f"it belongs to the consumer {owner!r}" if owner else f"{retry_queue.name} names no consumer"
            raise InvalidConsumerError(
                f"The consumer {self._consumer!r} cannot read the queue {source!r}, because {problem}. Two consumers of"
                " one queue would each get only some of the events.",
                fix="Give each consumer its own queue, and subscribe the queues to an SNS topic. To rename a consumer"
                " or hand its queue over, stop all processes of the previous consumer, and run `aws sqs tag-queue"
                f" --queue-url {retry_queue.url} --tags {CONSUMER_TAG}={self._consumer}`.",
            )
        if problem := self._queues[source, "source"].redrive_problem:
            raise DeliveryLimitError(
                f"The consumer {self._consumer!r} cannot start, because {problem}.",
                fix=f"Remove the redrive policy, or set its maxReceiveCount to at least {MIN_RECEIVE_LIMIT}.",
            )
        for queue in (retry_queue, self._queues[source, "dead"]):
            if int(queue.attributes.get("MessageRetentionPeriod", MAX_RETENTION_SECONDS)) < MAX_RETENTION_SECONDS:
                raise InvalidConsumerError(
                    f"The consumer {self._consumer!r} cannot start, because {queue.name} deletes failed events early.",
                    fix=f"Set the queue's MessageRetentionPeriod to {MAX_RETENTION_SECONDS} (14 days).",
                )

    def _send_copy(self, incoming: IncomingMessage, kind: str, added: Mapping[str, str], delay: int) -> None:
        queue = self._queues[incoming.source, kind]
        try:
            send_copy(self._client, queue, incoming.headers, added, incoming.body, delay)
        except RequestError as error:
            if error.cause == "missing":  # The queue was deleted. Create it for the consumer's next attempt.
                self._prepare_queues(incoming.source)
            raise

    # The following methods run on the receivers' threads.

    def _keep_receiving(self, source: str, kind: str) -> None:
        name, failures = self._queues[source, kind].name, 0
        while self._wait_until_wanted():
            try:
                if failures:
                    self._prepare_queues(source)
                received = self._receive(self._queues[source, kind], after_failure=failures > 0)
                messages = [_to_incoming(source, delivery, message) for delivery, message in received]
            except Exception as error:  # noqa: BLE001 - if this thread ended, the queue would no longer be read
                failures += 1
                self._outages[name] = str(error.to_public()) if isinstance(error, RequestError) else repr(error)
                with self._changed:
                    if not self._closed:
                        _log.warning("consumer %s cannot receive: %s", self._consumer, self._outages[name])
                    self._changed.wait_for(lambda: self._closed, retries.OUTAGE_RETRY.delay(failures, random.random()))
                continue
            failures = 0
            self._outages.pop(name, None)
            if kind == "retry":
                messages = list(self._take_due_retries(messages))
            with self._changed:
                self._buffer += messages
                self._changed.notify_all()

    def _receive(self, queue: Queue, *, after_failure: bool) -> list[tuple[Delivery, dict[str, Any]]]:
        """Use a long poll, unless an outage may have ended or this process blocks a group of a FIFO queue.

        Deleting a group's messages makes its next messages available, but does not end a long poll that is waiting.
        """
        acknowledged_at = self._acknowledged_at
        blocks_group = queue.is_fifo and (self._held.holds(queue) or time.monotonic() - self._acknowledged_at < 1)
        received = self._held.receive(queue, 0 if after_failure or blocks_group else LONG_POLL_SECONDS)
        if blocks_group and not received:
            with self._changed:
                self._changed.wait_for(lambda: self._acknowledged_at != acknowledged_at, _SHORT_POLL_PAUSE_SECONDS)
        # If there is a backlog, combine several responses, so that a batch handler gets more than ten events.
        latest = received
        with suppress(RequestError):  # The messages so far must be delivered. The next request reports the outage.
            while len(latest) == MAX_ENTRIES and len(received) < min(self._wanted, _MAX_RECEIVED_TOGETHER):
                latest = self._held.receive(queue, 0)
                received = received + latest
        return received

    def _wait_until_wanted(self) -> bool:
        def has_room() -> bool:
            return len(self._buffer) < self._wanted and sum(len(m.body) for m in self._buffer) < _MAX_BUFFER_BYTES

        with self._changed:
            self._changed.wait_for(lambda: self._closed or has_room())
            return not self._closed

    def _take_due_retries(self, copies: Sequence[IncomingMessage]) -> Iterator[IncomingMessage]:
        """Yield the retries that are due. Hide the others again: their delay is longer than SQS allows."""
        for copy in copies:
            incoming = retries.restore_retry(copy, copy.source)._replace(redelivered=False)
            if (due_in := incoming.due - time.time()) > 1:
                self._held.release([incoming.position], min(math.ceil(due_in), _MAX_VISIBILITY_SECONDS))
            else:
                yield incoming


def _to_incoming(source: str, delivery: Delivery, message: Mapping[str, Any]) -> IncomingMessage:
    headers, body = decode(message)
    attributes = message.get("Attributes", {})
    key, group = headers.get(KEY), attributes.get("MessageGroupId")
    if key is None and group != group_id(headers.get(ID, "")):
        key = group  # Another producer's message has only its group as the ordering key.
    redelivered = attributes.get("ApproximateReceiveCount", "1") != "1"
    return IncomingMessage(source, headers, body, key, delivery, redelivered, origin=message["MessageId"])


class SqsDeadLetters:
    """Implements `pillarbox.brokers.DeadLetterQueue`. A dead letter's location is its SQS message ID.

    SQS cannot show a message without receiving it. So the listed messages are hidden until the queue is closed.
    """

    def __init__(self, url: str, consumer: str, source: str, *, timeout: float = 10.0) -> None:
        self._client = Client(parse_aws_url(url), "sqs", timeout)
        self._consumer = consumer
        self._source = source
        self._timeout = timeout
        self._held: HeldMessages | None = None

    def open(self) -> None:
        retry = call_within(self._timeout, partial(find_queue, self._client, own_queue_name(self._source, "retry")))
        owner = call_within(self._timeout, partial(read_consumer_name, self._client, retry)) if retry else ""
        if retry is None or owner != self._consumer:
            problem = f"it belongs to the consumer {owner!r}" if owner else "no retry queue names a consumer"
            raise SourceMissingError(
                f"SQS has no consumer {self._consumer!r} of the queue {self._source!r}: {problem}.",
                fix="Check the consumer and source names, the AWS credentials and their IAM permissions.",
            )
        self._retry, self._dead = retry, self._describe(own_queue_name(self._source, "dead"))

    def messages(self) -> Iterator[DeadLetterMessage]:
        """Yield the dead letters. SQS returns them in no particular order, so each page of 1,000 is sorted by age."""
        self._release()
        queue = self._describe(self._dead.name)
        if hidden := int(queue.attributes.get("ApproximateNumberOfMessagesNotVisible", 0)):
            _log.warning("about %d dead letters may be missing, because another command has just read them", hidden)
        held = self._held = HeldMessages(self._client, 30, self._timeout)
        seen: set[str] = set()
        while True:
            page, is_last = self._receive_page(held)
            for letter in sorted(page, key=lambda letter: letter.dead_lettered_at):
                if letter.location not in seen:  # A standard queue may deliver a message twice.
                    seen.add(letter.location)
                    yield letter
            # The count ends a replay whose messages fail again and return to this queue.
            if is_last or len(seen) >= queue.waiting:
                return

    def send(self, message: DeadLetterMessage, request: ReplayRequest) -> None:
        headers = dead_letters.without_dead_letter_headers(message.headers)
        added, (_, body) = dict(dead_letters.replay_headers(message, request)), message.handle
        call_within(self._timeout, partial(send_copy, self._client, self._retry, headers, added, body))

    def remove(self, message: DeadLetterMessage, request: ReplayRequest) -> None:
        assert self._held is not None
        self._held.delete([message.handle[0]])

    def close(self) -> None:
        self._release()
        self._client.close()

    def _describe(self, name: str) -> Queue:
        return call_within(self._timeout, partial(describe_queue, self._client, name))

    def _receive_page(self, held: HeldMessages) -> tuple[list[DeadLetterMessage], bool]:
        page: list[DeadLetterMessage] = []
        while len(page) < _PAGE_MESSAGES and sum(letter.size for letter in page) < _MAX_BUFFER_BYTES:
            # Without a wait, SQS asks only some of its servers, and may report that a queue is empty when it is not.
            if not (received := call_within(self._timeout, partial(held.receive, self._dead, wait=1))):
                return page, True
            for delivery, message in received:
                headers, body = decode(message)
                location = message["MessageId"]
                page.append(DeadLetterMessage(location, headers.get(KEY), headers, len(body), (delivery, body)))
        return page, False

    def _release(self) -> None:
        held, self._held = self._held, None
        if held is not None:
            held.close()
