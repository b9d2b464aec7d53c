"""The thread that reads the log. While nobody takes its events it reads no more, and the server waits.

At a trickle it pauses behind the first event, and whoever comes for that reads what has followed: a wake-up for each
would cost more than all the rest.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final

from pillarbox.cdc.source import Logged, Piece, Stream

AHEAD: Final = 8_000
AHEAD_BYTES: Final = 4 << 20
_WAIT: Final = 0.1  # seconds until the thread looks whether it shall end
_PAUSE: Final = 0.05  # seconds, at most
_TRICKLE: Final = 50  # events


class Feed:
    """Reads ``stream`` from ``position`` on, and calls ``wake`` when there are events, or an error.

    ``share``: of its limits, in little memory.
    """

    def __init__(self, stream: Stream, position: str, wake: Callable[[], None], share: float = 1.0) -> None:
        self.stream = stream
        self.stored = position
        """The position that the server is told."""
        self._wake = wake
        self._most = (AHEAD * share, AHEAD_BYTES * share)
        self._changed = threading.Condition()
        self._events: list[Logged] = []
        self._bytes = 0
        self._at = (position, 0)
        self._error: Exception | None = None
        self._ending = self._paused = False
        self._thread = threading.Thread(target=self._run, name="pillarbox-log", daemon=True)
        self._thread.start()

    def take(self, seconds: float = 0.0) -> Piece:
        """All that was read since the last call, waiting at most so long for news; then what ended the stream."""
        with self._changed:
            if seconds and not self._events and self._error is None:
                self._changed.wait(seconds)
            if self._paused:
                self._paused = False
                self._read()
            if self._error is not None and not self._events:
                raise self._error
            piece = Piece(self._events, *self._at, self._bytes)
            self._events, self._bytes = [], 0
            self._changed.notify_all()
            return piece

    def close(self) -> None:
        """End the thread, which hangs up."""
        with self._changed:
            self._ending = True
            self._changed.notify_all()
        self._thread.join(2.0)

    def _run(self) -> None:
        try:
            while not self._ending and self._error is None:
                self.stream.confirm(self.stored)
                if self._await_room() and self._read(_WAIT):
                    self._announce()
        except Exception as error:  # noqa: BLE001 - raised again in the relay's own thread, by take()
            self._error = error
        finally:
            self.stream.close()
            if self._error is not None:
                self._wake()

    def _await_room(self) -> bool:
        events, size = self._most
        with self._changed:
            return self._changed.wait_for(lambda: len(self._events) < events and self._bytes < size, _WAIT)

    def _read(self, seconds: float = 0.0) -> bool:
        """True when there are events, where there were none."""
        try:
            piece = self.stream.take(seconds)
        except Exception as error:  # noqa: BLE001 - raised again by take(), behind the events that came before it
            self._error = error
            return False
        size = size_of(piece.events)
        with self._changed:
            is_news = bool(piece.events) and not self._events
            self._events += piece.events
            self._bytes += size
            self._at = (piece.position, piece.offset)
            self._changed.notify_all()
        return is_news

    def _announce(self) -> None:
        """For the length of a pause, the stream goes with the lock."""
        self._wake()
        with self._changed:
            self._paused = 0 < len(self._events) < _TRICKLE
            self._changed.wait_for(lambda: not self._paused, _PAUSE)
            self._paused = False


def size_of(events: list[Logged]) -> int:
    """Bytes of payloads and headers."""
    return sum([len(one.message.payload) + len(one.message.headers or "") for one in events])
