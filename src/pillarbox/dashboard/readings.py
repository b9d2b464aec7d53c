"""One question to a server for all who look: on a thread of its own, kept for a while, never waited for long."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from pillarbox.errors import PillarboxError
from pillarbox.logs import get_logger

log = get_logger("pillarbox.dashboard")
T = TypeVar("T")

FRESH: Final = 4.5
"""Seconds for which an answer is not asked for again: a little less than a page takes to refresh."""
PATIENCE: Final = 2.0
"""Seconds after the question at which a screen is shown without the answer."""
BRIEF: Final = 0.2
"""The same where the last answer can stand in, or the screen can do without."""
_STANDS_IN: Final = 10.0
_KEPT: Final = 128


@dataclass(frozen=True, slots=True)
class Reading(Generic[T]):
    """A value, or an error, or neither while the server has not answered."""

    value: T | None = None
    error: str = ""

    @property
    def pending(self) -> bool:
        return self.value is None and not self.error


class Question(Generic[T]):
    """``answer`` is the latest; it may be shown until ``_good_until``."""

    def __init__(self) -> None:
        self.idle = threading.Event()
        self.idle.set()
        self.fresh_until = self._asked_at = self._good_until = float("-inf")
        self._answer: Reading[T] = Reading()

    def start(self, read: Callable[[], T], fresh: float) -> None:
        self.idle.clear()
        self._asked_at = time.monotonic()
        threading.Thread(target=self._ask, args=(read, fresh), name="pillarbox-dashboard", daemon=True).start()

    def reading(self, patience: float | None = None) -> Reading[T]:
        """Patience counts from the question: a server that hangs delays the first who asks, and nobody after."""
        stands_in = time.monotonic() < self._good_until
        patience = PATIENCE if patience is None else patience
        self.idle.wait(self._asked_at + (min(patience, BRIEF) if stands_in else patience) - time.monotonic())
        return self._answer if stands_in or time.monotonic() < self._good_until else Reading()

    def _ask(self, read: Callable[[], T], fresh: float) -> None:
        try:
            self._answer = Reading(read())
        except PillarboxError as error:
            self._answer = Reading(error=str(error))
        except Exception as error:
            log.exception("a panel could not be read")
            self._answer = Reading(error=f"{type(error).__name__}: see the log of this process.")
        self.fresh_until = time.monotonic() + fresh
        self._good_until = self.fresh_until + _STANDS_IN
        self.idle.set()


class Questions:
    """At most ``at_once`` are under way; a further one stays unanswered until it is asked again."""

    def __init__(self, at_once: int) -> None:
        self._at_once = at_once
        self._lock = threading.Lock()
        self._known: dict[Hashable, Question[Any]] = {}
        self._running: list[Question[Any]] = []

    def ask(self, key: Hashable, read: Callable[[], T], fresh: float | None = None) -> Question[T]:
        with self._lock:
            question = self._known[key] = self._known.pop(key, Question())
            if len(self._known) > _KEPT:
                del self._known[next(iter(self._known))]
            self._running = [one for one in self._running if not one.idle.is_set()]
            if (
                question.idle.is_set()
                and time.monotonic() > question.fresh_until
                and len(self._running) < self._at_once
            ):
                self._running.append(question)
                question.start(read, FRESH if fresh is None else fresh)
            return question

    def forget(self) -> None:
        """After an action nothing that was read before it is shown."""
        with self._lock:
            self._known.clear()

    def wait(self, seconds: float) -> None:
        """For those under way."""
        deadline = time.monotonic() + seconds
        for one in self._running:
            one.idle.wait(deadline - time.monotonic())
