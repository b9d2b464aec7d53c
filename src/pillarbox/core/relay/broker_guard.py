"""Prevents a relay from publishing to a broker other than the one recorded for its outbox."""

from __future__ import annotations

from pillarbox.brokers.publishing import BrokerIdentity, BrokerRegistry, Publisher
from pillarbox.errors import BrokerMismatchError, BrokerUnavailableError
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.relay")


class BrokerGuard:
    """Checks the broker at start-up, when its identity changes, and whenever the relay has acquired partitions.

    ``pillarbox switch-broker`` ends all leases. A running relay then has to acquire its partitions again, so it notices
    the switch without polling. If the broker is the wrong one, the check is repeated every ``interval`` seconds.
    ``registry`` stores which broker the outbox publishes to. Without a registry, every broker is accepted.
    """

    def __init__(self, registry: BrokerRegistry | None, publisher: Publisher, interval: float) -> None:
        self._registry = registry
        self._publisher = publisher
        self._interval = interval
        self._last_check_inputs: tuple[BrokerIdentity, bool, int] | None = None
        self._retry_at = 0.0
        self._may_publish = registry is None
        self.connected = False
        self.refusal: BrokerMismatchError | None = None

    def check(self, acquired_count: int, now: float) -> BrokerMismatchError | None:
        """Return the reason why the relay must not publish, or None. Called on the relay's main thread.

        Args:
            acquired_count: The number of partitions that the relay has acquired since it started.
            now: The monotonic time in seconds.
        """
        if self._registry is None:
            return None
        # Another thread may connect at any time. Read `connected` before the identity, so that if it is True, the
        # identity includes what the broker reports on connecting, such as Kafka's cluster ID.
        connected = self.connected
        broker = self._publisher.identity()
        if (broker, connected, acquired_count) == self._last_check_inputs and (
            self.refusal is None or now < self._retry_at
        ):
            return self.refusal
        try:
            self._registry.check(broker, connected=connected)
        except BrokerMismatchError as error:
            if str(error) != str(self.refusal):
                log.error("the relay refuses to publish: %s", error)
            self.refusal, self._retry_at = error, now + self._interval
        else:
            if self.refusal is not None:
                log.info("the outbox now publishes to %s; the relay resumes", broker)
            self.refusal = None
        self._last_check_inputs = broker, connected, acquired_count
        self._may_publish = connected and self.refusal is None
        return self.refusal

    def require_checked_broker(self) -> None:
        """Raise BrokerUnavailableError unless the broker has passed the check. Called before each batch is published.

        If the broker was unreachable at start-up, this method connects to it and still raises the error. The batch
        stays in the outbox, and the main thread checks the broker before the next attempt.
        """
        if self._may_publish:
            return
        if not self.connected:
            self._publisher.open()
            self.connected = True
        raise BrokerUnavailableError("The broker is reachable, but its identity has not been accepted yet.")
