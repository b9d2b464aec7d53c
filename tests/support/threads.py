"""Observe and control Pillarbox's background threads, without access to the objects that own them."""

import threading
from collections.abc import Callable
from unittest import mock

import pytest

from services.waiting import wait_until


class NewThreads:
    """The threads with this name that start after the object is created. Earlier tests may have left others behind."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._earlier = set(threading.enumerate())

    def count(self) -> int:
        """Return the number of these threads that are running."""
        return sum(thread.name == self._name for thread in set(threading.enumerate()) - self._earlier)

    def wait_until_ended(self) -> None:
        wait_until(lambda: not self.count(), what=f"the thread {self._name} to end")


def replace_event_wait(monkeypatch: pytest.MonkeyPatch, module: str, wait: Callable[[float], object]) -> None:
    """Make each `threading.Event` that this module creates from now on call ``wait`` instead of waiting."""

    def create_event() -> threading.Event:
        event = threading.Event()
        monkeypatch.setattr(event, "wait", wait)
        return event

    monkeypatch.setattr(f"{module}.threading", mock.Mock(wraps=threading, Event=create_event))
