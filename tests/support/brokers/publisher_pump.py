"""A background publisher for outage tests. Like a relay, it resends unconfirmed messages before new ones."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence

from pillarbox.brokers.publishing import Confirmed, Outcome, Publisher, Withheld
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox_lab.conformance.publisher_harness import Arrived, message
from services.waiting import wait_until


def copies(arrived: Sequence[Arrived]) -> int:
    """Return the number of duplicates."""
    return len(arrived) - len({item.headers["id"] for item in arrived})


class OrderedPump:
    """Publishes batches of numbered messages for a few keys on a background thread.

    On exit, it keeps publishing until every message is confirmed. ``sent`` lists all messages, and ``outcomes`` counts
    the outcomes by type. ``pause`` is the number of seconds between two batches.
    """

    def __init__(
        self, publisher: Publisher, destination: Destination, *, size: int = 200, keys: int = 5, pause: float = 0.0
    ) -> None:
        self.sent: list[Message] = []
        self.outcomes: Counter[str] = Counter()
        self.odd: list[Outcome] = []  # neither confirmed nor withheld
        self._publisher, self._destination, self._size, self._keys = publisher, destination, size, keys
        self._pause = pause
        self._unconfirmed: list[Message] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> OrderedPump:
        self._thread.start()
        self.wait_for_confirms(3 * self._size)
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(90)
        assert not self._thread.is_alive()
        assert not self._unconfirmed, f"{len(self._unconfirmed)} are not confirmed in time: {self.odd[-1:]}"

    def wait_for_confirms(self, more: int, seconds: float = 60) -> None:
        """Wait until this many more messages are confirmed."""
        expected = self.outcomes["Confirmed"] + more
        wait_until(lambda: self.outcomes["Confirmed"] >= expected, seconds, lambda: f"{self.outcomes} {self.odd[-1:]}")

    def wait_for_trouble(self, seconds: float = 60, *, make: Callable[[], None] = lambda: None) -> None:
        """Wait until another message fails, and call ``make`` repeatedly until then."""
        seen, deadline = len(self.odd), time.monotonic() + seconds
        while len(self.odd) == seen:
            assert time.monotonic() < deadline, "no message failed"
            make()
            time.sleep(0.03)

    def _run(self) -> None:
        while not self._stop.wait(self._pause):
            self._unconfirmed += self._new_messages(self._size - len(self._unconfirmed))
            self._publish()
        deadline = time.monotonic() + 60
        while self._unconfirmed and time.monotonic() < deadline:
            self._publish()

    def _publish(self) -> None:
        outcomes = self._publisher.publish(self._unconfirmed)
        self._unconfirmed = [
            item
            for item, outcome in zip(self._unconfirmed, outcomes, strict=True)
            if not isinstance(outcome, Confirmed)
        ]
        self.odd += [item for item in outcomes if not isinstance(item, (Confirmed, Withheld))]
        self.outcomes.update(type(outcome).__name__ for outcome in outcomes)
        if self._unconfirmed:
            time.sleep(0.05)  # a relay's circuit breaker would pause here

    def _new_messages(self, count: int) -> list[Message]:
        start = len(self.sent)
        messages = [
            message(self._destination, key=f"k-{n % self._keys}", payload=b"%d" % n)
            for n in range(start, start + count)
        ]
        self.sent += messages
        return messages
