"""SQS queues as a consumer uses them, and the messages that it has received but not yet deleted.

SQS hides a received message for the *visibility timeout*, and then delivers it again. `HeldMessages` extends that
timeout for as long as the process runs, so a short timeout suits both slow handlers and a quick takeover after a crash.
"""

from __future__ import annotations

import json
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import Any, Final, NamedTuple

from pillarbox.brokers.sqs.client import MAX_ENTRIES, Client, RequestError, call_all
from pillarbox.db.raw_sql import chunked
from pillarbox.support.process.periodic import ThreadErrors, repeating
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.brokers.sqs")

CONSUMER_TAG: Final = "pillarbox-consumer"
"""The tag of an owner queue that names the consumer. Two consumers of one queue would each miss events."""

_TAG_DELAYS: Final = (0.5, 1.0, 2.0)  # seconds
_DELETE_RETRY_SECONDS: Final = 1.0

MIN_RECEIVE_LIMIT: Final = 100
"""A consumer refuses a queue with a lower ``maxReceiveCount``, because restarts alone can reach that count."""

_MAX_BASE_NAME_LENGTH: Final = 80 - len("--owner")  # SQS allows 80 characters in a queue's name.
_HASH_LENGTH: Final = 12  # Existing queues have these names, so this must never change.
_READABLE_LENGTH: Final = _MAX_BASE_NAME_LENGTH - len("-") - _HASH_LENGTH


class Queue(NamedTuple):
    """A queue, and its attributes at the time when it was looked up."""

    name: str
    url: str
    attributes: Mapping[str, str]

    @property
    def is_fifo(self) -> bool:
        return self.name.endswith(".fifo")

    @property
    def waiting(self) -> int:
        """The approximate number of messages that have not been deleted."""
        states = ("", "NotVisible", "Delayed")
        return sum(int(self.attributes.get(f"ApproximateNumberOfMessages{state}", 0)) for state in states)

    @property
    def redrive_problem(self) -> str:
        """The risk in the queue's redrive policy, or an empty string."""
        policy = json.loads(self.attributes.get("RedrivePolicy") or "{}")
        limit = int(policy.get("maxReceiveCount", MIN_RECEIVE_LIMIT))
        if limit >= MIN_RECEIVE_LIMIT:
            return ""

        return (
            f"the redrive policy of {self.name} has maxReceiveCount = {limit}. After that many consumer restarts,"
            " SQS moves prefetched events to its own dead-letter queue, and later events overtake them"
        )


def describe_queue(client: Client, name: str, account: str | None = None) -> Queue:
    url = client.queue_url(name, account)
    response = client.request("get_queue_attributes", name, QueueUrl=url, AttributeNames=["All"])
    attributes = response.get("Attributes")
    if not attributes:  # The redrive policy would otherwise seem to be safe.
        raise client.error("unknown", name, "the response has no queue attributes.")
    return Queue(name, url, attributes)


def find_queue(client: Client, name: str, account: str | None = None) -> Queue | None:
    """Like `describe_queue`, but return None if the queue does not exist."""
    try:
        return describe_queue(client, name, account)
    except RequestError as error:
        if error.cause != "missing":
            raise
        return None


def owner_queue_name(source: str) -> str:
    """Return the name of the queue whose tag names a source's consumer. A long or ambiguous name gets a hash.

    >>> owner_queue_name("orders.fifo"), owner_queue_name("orders_fifo")[:12]
    ('orders_fifo--owner', 'orders_fifo-')
    """
    name = source.replace(".", "_")
    if len(name) > _MAX_BASE_NAME_LENGTH or source.endswith("_fifo"):
        digest = sha256(source.encode()).hexdigest()
        name = f"{name[:_READABLE_LENGTH]}-{digest[:_HASH_LENGTH]}"
    return f"{name}--owner"


def ensure_owner_queue(client: Client, source: str, consumer: str) -> Queue:
    """Return the empty queue whose tag names the source's consumer. If it does not exist, create it for ``consumer``.

    If two consumers create it at the same time, SQS keeps the tag of the first one. A tag on the source itself would be
    overwritten by the second one, and cannot be set on a queue of another account.
    """
    name = owner_queue_name(source)
    queue = find_queue(client, name)
    if queue is not None:
        return queue

    try:
        created = client.request("create_queue", name, QueueName=name, tags={CONSUMER_TAG: consumer})
    except RequestError:  # AWS reports an error if another consumer has just created the queue.
        queue = find_queue(client, name)
        if queue is None:
            raise
        return queue

    return Queue(name, created["QueueUrl"], {})


def read_consumer_name(client: Client, owner_queue: Queue) -> str:
    """Return the name of the only consumer that may read the source. Empty if the tag is missing."""
    tags = client.request("list_queue_tags", owner_queue.name, QueueUrl=owner_queue.url).get("Tags", {})
    return str(tags.get(CONSUMER_TAG, ""))


def wait_for_consumer_name(client: Client, owner_queue: Queue) -> str:
    """Like `read_consumer_name`, but try for a few seconds, because AWS needs a moment to make a new queue usable."""
    for delay in _TAG_DELAYS:
        with suppress(RequestError):  # The last attempt reports the error.
            if name := read_consumer_name(client, owner_queue):
                return name
        time.sleep(delay)
    return read_consumer_name(client, owner_queue)


@dataclass(slots=True, eq=False)
class Lease:
    """The monotonic time until which SQS hides some messages.

    The messages of one FIFO group share a lease. If one of them expires, the later ones must not be handled either.
    """

    deadline: float

    @property
    def is_valid(self) -> bool:
        return time.monotonic() < self.deadline


@dataclass(frozen=True, slots=True, eq=False)
class Delivery:
    """A received message. ``handle`` is SQS's receipt handle, which deletes the message or changes its visibility."""

    queue: Queue
    handle: str
    lease: Lease


class HeldMessages:
    """Receives messages, and keeps them hidden until they are deleted or released. It is thread-safe."""

    def __init__(self, client: Client, visibility_timeout: int, timeout: float, errors: ThreadErrors) -> None:
        self._client = client
        self._visibility_timeout = visibility_timeout
        self._timeout = timeout
        self._lock = threading.Lock()
        self._held: dict[Delivery, None] = {}  # in the order of arrival
        self._undeleted: set[Delivery] = set()  # Deleting these has failed, and is retried.
        self._closed = threading.Event()
        self._extending = ExitStack()
        self._extending.enter_context(
            repeating(
                lambda _: self._extend_due(),
                name="pillarbox-sqs-visibility",
                interval=min(visibility_timeout / 10, _DELETE_RETRY_SECONDS),
                stop_timeout=timeout,
                errors=errors,
            )
        )

    def receive(self, queue: Queue, wait: int) -> list[tuple[Delivery, dict[str, Any]]]:
        """Wait up to ``wait`` seconds for messages. Raise RequestError on failure."""
        messages = self._client.request(
            "receive_message",
            queue.name,
            QueueUrl=queue.url,
            MaxNumberOfMessages=MAX_ENTRIES,
            WaitTimeSeconds=wait,
            VisibilityTimeout=self._visibility_timeout,
            MessageAttributeNames=["All"],
            MessageSystemAttributeNames=["ApproximateReceiveCount", "MessageGroupId"],
        ).get("Messages", ())

        # The timeout started before the response arrived, so do not count on its last tenth.
        deadline = time.monotonic() + 0.9 * self._visibility_timeout
        leases = defaultdict[str, Lease](partial(Lease, deadline))
        received = []
        for message in messages:
            group = message.get("Attributes", {}).get("MessageGroupId") or message["MessageId"]
            received.append((Delivery(queue, message["ReceiptHandle"], leases[group]), message))

        deliveries = [delivery for delivery, _ in received]
        with self._lock:
            if not self._closed.is_set():
                self._held |= dict.fromkeys(deliveries)
                return received

        self.release(deliveries)  # A request cannot be canceled, so it may return messages after close().
        return []

    def holds(self, queue: Queue) -> bool:
        with self._lock:
            return any(delivery.queue.url == queue.url for delivery in (*self._held, *self._undeleted))

    def delete(self, deliveries: Sequence[Delivery]) -> None:
        """Delete messages. Raise BrokerUnavailableError if that fails for any.

        A message that is not deleted blocks its FIFO group. So the deletion is retried in the background until the
        message's visibility timeout ends, when SQS delivers it again.
        """
        self._forget(deliveries)
        if failures := self._request_for_each("delete_message_batch", deliveries):
            with self._lock:
                self._undeleted.update(failures)
            raise next(iter(failures.values())).to_public()

    def release(self, deliveries: Sequence[Delivery]) -> None:
        """Let SQS deliver messages again immediately."""
        self._forget(deliveries)
        # The last message comes first, so that a FIFO group stays blocked until all its messages are released.
        if failures := self._change_visibility(deliveries[::-1], 0):
            reason = next(iter(failures.values()))
            _log.warning("%d messages stay hidden until their visibility timeout ends: %s", len(failures), reason)

    def close(self) -> None:
        """Release all messages."""
        with self._lock:
            self._closed.set()
        self._extending.close()  # A late extension would hide the released messages again.

        with self._lock:
            deliveries = [delivery for delivery in self._held if delivery.lease.is_valid]

        self._retry_deletions()
        self.release(deliveries)

    def _extend_due(self) -> None:
        now = time.monotonic()
        due_before = now + 0.7 * self._visibility_timeout
        with self._lock:
            expired = [delivery for delivery in self._held if delivery.lease.deadline <= now]
            due = [delivery for delivery in self._held if now < delivery.lease.deadline < due_before]

        if expired:
            self._forget(expired)
            _log.warning("the visibility timeout of %d messages has ended; SQS delivers them again", len(expired))

        failures = self._change_visibility(due, self._visibility_timeout)
        with self._lock:
            failures = {delivery: error for delivery, error in failures.items() if delivery in self._held}

        due_leases = {delivery.lease for delivery in due}
        failed_leases = {delivery.lease for delivery in failures}
        for lease in due_leases - failed_leases:
            if lease.is_valid:  # The consumer may have discarded the messages of an expired lease.
                lease.deadline = now + self._visibility_timeout

        if failures:
            reason = next(iter(failures.values()))
            _log.warning("cannot extend the visibility timeout of %d messages: %s", len(failures), reason)

        self._retry_deletions()

    def _retry_deletions(self) -> None:
        with self._lock:
            self._undeleted = {delivery for delivery in self._undeleted if delivery.lease.is_valid}
            deliveries = list(self._undeleted)

        failures = self._request_for_each("delete_message_batch", deliveries)  # `delete` has reported the error.
        with self._lock:
            self._undeleted -= set(deliveries) - failures.keys()

    def _forget(self, deliveries: Iterable[Delivery]) -> None:
        with self._lock:
            for delivery in deliveries:
                self._held.pop(delivery, None)

    def _change_visibility(self, deliveries: Sequence[Delivery], seconds: int) -> dict[Delivery, RequestError]:
        return self._request_for_each("change_message_visibility_batch", deliveries, VisibilityTimeout=seconds)

    def _request_for_each(
        self, operation: str, deliveries: Sequence[Delivery], **fields: int
    ) -> dict[Delivery, RequestError]:
        """Apply a batch operation to any number of messages, and return the failures."""

        def request(chunk: Sequence[Delivery]) -> dict[Delivery, RequestError]:
            queue = chunk[0].queue
            entries = [{"Id": str(n), "ReceiptHandle": delivery.handle, **fields} for n, delivery in enumerate(chunk)]
            response = self._client.request(operation, queue.name, QueueUrl=queue.url, Entries=entries)

            errors = {}
            for item in response.get("Failed", ()):
                failed = chunk[int(item["Id"])]
                errors[failed] = self._client.error("unknown", queue.name, item.get("Message") or item["Code"])
            return errors

        by_queue = defaultdict[str, list[Delivery]](list)
        for delivery in deliveries:
            by_queue[delivery.queue.url].append(delivery)

        chunks = [chunk for of_queue in by_queue.values() for chunk in chunked(of_queue, MAX_ENTRIES)]
        results = call_all([partial(request, chunk) for chunk in chunks], self._timeout)

        failures: dict[Delivery, RequestError] = {}
        for chunk, result in zip(chunks, results, strict=True):
            if isinstance(result, RequestError):
                failures |= dict.fromkeys(chunk, result)
            else:
                failures |= result

        return failures
