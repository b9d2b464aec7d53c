"""Concurrent applications that write events. Some of their transactions are slow, and some roll back."""

import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from random import Random

from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from tests.support.rounds.harnesses import AGGREGATES, UNORDERED, Harness, new_id

OCCURRED_AT = datetime(2026, 1, 1, tzinfo=UTC)
DESTINATIONS = ("orders", "audit", "mail")
TASK_QUEUES = ("celery:shop/mail", "celery:shop/bills", "dramatiq:default/mail")


class RollBack(Exception):
    """Raised to make the application roll back its transaction."""


class Writer:
    """An application that writes events. ``rolled_back`` has the IDs of the events that it rolled back."""

    def __init__(
        self, harness: Harness, random: Random, keys: int, task_share: float, log: Callable[[str], None]
    ) -> None:
        self.rolled_back: set[str] = set()
        self.late = 0
        self.lost = 0
        self._harness = harness
        self._random = random
        self._keys = keys
        self._task_share = task_share
        self._log = log

    def start(self, transactions: int) -> threading.Thread:
        """Run the transactions in a new thread and return the thread."""
        thread = threading.Thread(target=self._run, args=(transactions,), daemon=True)
        thread.start()
        return thread

    def _run(self, transactions: int) -> None:
        for _ in range(transactions):
            try:
                self._transaction()
            except RollBack:
                pass
            except Exception as error:  # noqa: BLE001 - the connection was lost; the tables show whether it committed
                self.lost += 1
                self._log(f"a writer lost its transaction: {type(error).__name__}")
            time.sleep(self._random.random() * 0.03)

    def _transaction(self) -> None:
        rng = self._random
        keys = sorted(rng.sample(AGGREGATES[: self._keys], k=min(self._keys, rng.choice((1, 1, 1, 2)))))
        messages = [self._message(rng.choice([*keys, *keys, None])) for _ in range(rng.randint(1, 4))]
        messages.sort(key=lambda message: message.destination)
        more = [Destination("copies")] if rng.random() < 0.15 else []
        rolls_back, slow = rng.random() < 0.15, rng.random() < 0.15
        with self._harness.writing() as transaction:
            transaction.lock(keys)
            half = len(messages) // 2
            transaction.add(messages[:half], more)
            time.sleep(rng.random() * (0.5 if slow else 0.02))
            transaction.add(messages[half:], more)
            if slow:
                self.late += 1
            if rolls_back:
                self.rolled_back |= {message.event_id for message in messages}
                raise RollBack

    def _message(self, key: str | None) -> Message:
        is_task = self._random.random() < self._task_share
        destination = self._random.choice(TASK_QUEUES if is_task else DESTINATIONS)
        kind = UNORDERED if self._random.random() < 0.15 else "t"
        return Message(new_id(), kind, 1, None, None, key, OCCURRED_AT, None, "text/plain", b"{}", destination, None)
