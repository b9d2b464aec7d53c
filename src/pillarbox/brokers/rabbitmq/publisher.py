"""Publishing to RabbitMQ with confirms."""

from __future__ import annotations

import os
import threading
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from pillarbox.brokers.publishing import BrokerIdentity, Outcome, PublisherCapabilities
from pillarbox.brokers.rabbitmq.batch import RabbitBatch
from pillarbox.brokers.rabbitmq.refusals import explain
from pillarbox.brokers.rabbitmq.session import Session
from pillarbox.brokers.rabbitmq.url import RabbitUrl, parse_rabbitmq_url
from pillarbox.errors import BrokerUnavailableError, UsedAfterForkError
from pillarbox.events.message import Message

_CLOSE_SECONDS: Final = 2.0


class RabbitPublisher:
    """Publishes persistent, mandatory messages over one connection and waits for each one's confirm.

    One channel per exchange: a missing exchange spoils no neighbour. ``deadline`` (seconds) bounds each publish, since
    a frozen node shows by heartbeats only after half a minute. Safe between threads, one publish at a time; not across
    a fork (PB-028).
    """

    capabilities = PublisherCapabilities(scheme="amqp", positions=False, headers=True, one_in_flight_per_key=True)

    def __init__(self, url: RabbitUrl, *, deadline: float) -> None:
        self._url = url
        self._deadline = deadline
        self._lock = threading.Lock()
        self._session: Session | None = None
        self._pid = os.getpid()
        self._identity = BrokerIdentity("amqp", url.nodes.addresses, f"virtual host {url.nodes.virtual_host}")

    @classmethod
    def from_url(cls, url: str, *, deadline: float) -> RabbitPublisher:
        """``amqp://user:password@host:5672/vhost``; several hosts, parted by commas, are tried in turn."""
        hosts = url.count(",") + 1
        return cls(parse_rabbitmq_url(url, connect_timeout=min(5.0, deadline / (2 * hosts))), deadline=deadline)

    def open(self) -> None:
        """Connect, or raise BrokerUnavailableError (PB-005) or AccessDeniedError (PB-008)."""
        done = threading.Event()
        errors: list[BaseException | None] = []

        def opened(error: BaseException | None) -> None:
            errors.append(error)
            done.set()

        with self._lock:
            self._living_session().connect(opened)
            if not done.wait(self._deadline):
                raise BrokerUnavailableError(
                    f"RabbitMQ at {self._url.redacted} does not answer within {self._deadline:g} s."
                )
        if errors[0] is not None:
            raise explain(errors[0], self._url.redacted) from errors[0]

    def identity(self) -> BrokerIdentity:
        """See ports.IdentifiablePublisher. The cluster ID is RabbitMQ's ``cluster_name``."""
        return self._identity

    def _on_connected(self, server_properties: Mapping[str, object]) -> None:
        name, version = (str(server_properties.get(key) or "") for key in ("cluster_name", "version"))
        self._identity = self._identity._replace(cluster_id=name, version=version)

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        """Send the next message of an ordering key (exchange and key) only when the one before is confirmed.

        The keys are pipelined among each other; a single one goes at the pace of one message in flight.
        """
        if not messages:
            return []
        batch = RabbitBatch(messages, unordered)
        with self._lock:
            self._living_session().submit(batch)
            batch.done.wait(self._deadline)
            return batch.results()

    def close(self) -> None:
        """Close the connection; takes at most a few seconds."""
        session, self._session = self._session, None
        if session is not None and os.getpid() == self._pid:
            session.stop(_CLOSE_SECONDS)

    def _living_session(self) -> Session:
        if os.getpid() != self._pid:
            raise UsedAfterForkError("This RabbitMQ publisher was made in another process (before a fork).")
        if self._session is None or not self._session.alive:
            # A little earlier than the caller gives up, so that every message gets its own reason.
            self._session = Session(
                self._url,
                deadline=self._deadline * 0.95,
                patience=min(5.0, self._deadline / 4),
                on_connected=self._on_connected,
            )
        return self._session
