"""What a relay needs of a broker."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from pillarbox.brokers.outcomes import Outcome
from pillarbox.events.message import Message


class PublisherCapabilities(NamedTuple):
    """What a publisher declares about itself."""

    scheme: str
    positions: bool  # Confirmed carries partition and offset
    headers: bool
    one_in_flight: bool = False  # it sends a message only when the one before it of its key is confirmed


class BrokerIdentity(NamedTuple):
    """Identifies a broker. It is stored in the outbox and shown to operators, so it must not contain secrets.

    Attributes:
        type: The kind of broker, such as ``kafka``.
        addresses: The configured ``host:port`` pairs. Empty if unknown.
        namespace: The part of the broker that receives the messages, such as a virtual host. Empty if it has none.
        cluster_id: The ID or name that the broker reported on the latest connection. Empty if unknown.
        version: The server's version, if ``cluster_id`` is only a name. Unrelated brokers often have the same default
            name, so a name at a new address is trusted only if the version also matches.
    """

    type: str
    addresses: tuple[str, ...] = ()
    namespace: str = ""
    cluster_id: str = ""
    version: str = ""

    def __str__(self) -> str:
        details = [self.namespace, self.cluster_id and f"cluster {self.cluster_id}"]
        details = [detail for detail in (*details, self.version and f"version {self.version}") if detail]
        place = f" at {','.join(self.addresses)}" if self.addresses else ""
        return f"{self.type}{place}" + (f" ({', '.join(details)})" if details else "")


InFlightBatch = Callable[[float], list[Outcome] | None]
"""Waits up to so many seconds for a batch that was begun: its outcomes, or None while some are missing."""


class Publisher(Protocol):
    """A connection to one broker. ``publish`` never raises for a bad message: every message has its outcome."""

    capabilities: PublisherCapabilities

    def open(self) -> None:
        """Connect, or raise BrokerUnavailableError (PB-005), AccessDeniedError (PB-008) or MissingDependencyError (PB-003)."""
        ...

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        """Send all, pipelined, and wait for each one's own acknowledgement, at most the deadline given at construction.

        Returns one outcome per message in the same order. Reconnects by itself; while it cannot: Unavailable.

        What keeps its order is the messages of one ordering key, which is a destination and a key. None of them reaches
        the broker before all earlier ones are there: within the call, and over calls as long as the caller sends again,
        first, what was not confirmed. What is not sent for that reason is Withheld.

        A message without a key, or whose index is in ``unordered``, waits for no other, and no other waits for it.
        """
        ...

    def close(self) -> None:
        """Close within a few seconds, whatever the broker does."""
        ...


@runtime_checkable
class PipelinesBatches(Protocol):
    """A Publisher that can have the next batch while it waits for the one before."""

    def begin(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> InFlightBatch:
        """As ``publish``, without waiting for the outcomes; batches end in the order in which they are begun.

        What a batch leaves unconfirmed holds back its ordering keys in the batches that were begun before it ended.
        """
        ...


@runtime_checkable
class IdentifiesBroker(Protocol):
    """A Publisher that can identify its broker. Other publishers are compared only by ``capabilities.scheme``."""

    def identity(self) -> BrokerIdentity:
        """Return what is known about the broker, without any I/O. Called often, from any thread.

        The cluster ID must be available once ``open`` has succeeded. If ``open`` fails, the relay calls it again.
        """
        ...


class BrokerRegistry(Protocol):
    """The outbox's record of the broker that it publishes to."""

    def check(self, broker: BrokerIdentity, *, connected: bool) -> None:
        """Compare ``broker`` with the record. The first broker that a relay has ``connected`` to is recorded.

        Raises:
            BrokerMismatchError: The relay must not publish (PB-155). Other relays stop leaving partitions to it until a later
                check passes.
            DatabaseUnavailableError: The check did not finish and can be repeated (PB-004).
        """
        ...
