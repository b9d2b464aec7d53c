"""Publishing to JetStream streams with their acknowledgements."""

from __future__ import annotations

import os
import threading
from collections.abc import Collection, Sequence
from typing import Final

from pillarbox.brokers.loop_thread import LoopThread
from pillarbox.brokers.nats.connection import Connection
from pillarbox.brokers.nats.queue import NatsBatch
from pillarbox.brokers.nats.session import Session
from pillarbox.brokers.nats.url import NatsUrl, parse_nats_url
from pillarbox.brokers.publishing import BrokerIdentity, InFlightBatch, Outcome, PublisherCapabilities
from pillarbox.brokers.url import format_addresses
from pillarbox.errors import BrokerUnavailableError, UsedAfterForkError
from pillarbox.events.message import Message

_SPARE: Final = 0.95
"""Of the deadline: batches end a little before their callers give up, so that every message gets its own reason."""


class NatsPublisher:
    """Publishes each message to the subject that its destination names, and waits for its stream's acknowledgement.

    Streams are not made: a subject that none has is refused as a missing topic is. The event's id and subject are the
    message's id, by which the server drops what comes twice within the stream's duplicate window. ``deadline``
    (seconds) bounds each publish. Safe between threads; not across a fork (PB-028).
    """

    capabilities = PublisherCapabilities(scheme="nats", positions=True, headers=True, one_in_flight_per_key=True)

    def __init__(self, url: NatsUrl, *, deadline: float) -> None:
        self._url = url
        self._deadline = deadline
        self._pid = os.getpid()
        self._identity = BrokerIdentity("nats", format_addresses(url.hosts))
        self._lock = threading.Lock()
        self._loop: LoopThread | None = None
        self._session: Session | None = None

    @classmethod
    def from_url(cls, url: str, *, deadline: float) -> NatsPublisher:
        """``nats://user:password@host:4222``; several hosts, parted by commas, are tried in turn. See :mod:`.url`."""
        return cls(parse_nats_url(url), deadline=deadline)

    def open(self) -> None:
        """Connect, or raise BrokerUnavailableError (PB-005) or AccessDeniedError (PB-008)."""
        loop, session = self._living()
        try:
            loop.ask(session.open(), self._deadline)
        except TimeoutError as error:
            raise BrokerUnavailableError(
                f"NATS at {self._url.redacted} does not answer within {self._deadline:g} s."
            ) from error

    def identity(self) -> BrokerIdentity:
        """See ports.IdentifiablePublisher. The cluster ID is the configured name of the cluster or of the single server."""
        return self._identity

    def _on_connected(self, connection: Connection) -> None:
        name, version = connection.name_and_version()
        self._identity = self._identity._replace(cluster_id=name, version=version)

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        """Send the next message of an ordering key only when the one before is acknowledged; keys are pipelined."""
        if not messages:
            return []
        batch = self._begin(messages, unordered)
        batch.done.wait(self._deadline)
        return batch.results()

    def begin(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> InFlightBatch:
        """The same, without waiting; the next call's messages stand behind those of this one."""
        batch = self._begin(messages, unordered)
        return lambda seconds: batch.results() if batch.done.wait(seconds) else None

    def _begin(self, messages: Sequence[Message], unordered: Collection[int]) -> NatsBatch:
        loop, session = self._living()
        batch = NatsBatch(messages, unordered)
        loop.tell(session.begin, batch)
        return batch

    def close(self) -> None:
        """Close the connection; takes at most a few seconds."""
        with self._lock:
            loop, session, self._loop, self._session = self._loop, self._session, None, None
        if loop is not None and session is not None:
            loop.stop(session.close())

    def _living(self) -> tuple[LoopThread, Session]:
        if os.getpid() != self._pid:
            raise UsedAfterForkError("This NATS publisher was made in another process (before a fork).")
        with self._lock:
            if self._loop is None or self._session is None:
                self._loop = LoopThread("pillarbox-nats")
                self._session = Session(self._url, deadline=self._deadline * _SPARE, on_connected=self._on_connected)
            return self._loop, self._session
