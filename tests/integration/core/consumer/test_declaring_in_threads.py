"""A consumer starts while other threads create consumers, or while the garbage collector removes them."""

import sys
import threading
from collections import deque
from collections.abc import Iterator

import pytest

from pillarbox import install, sqlite_engine
from pillarbox.core.consumer.handlers.registry import HandlerRegistry
from pillarbox.core.consumer.startup.moved_handlers import DeclaredConsumer


def declare(name: str) -> DeclaredConsumer:
    return DeclaredConsumer(name, [], HandlerRegistry(), starts_at_latest=False)


@pytest.fixture
def changing_consumers() -> Iterator[None]:
    """Keep declaring new consumers in another thread, and dropping the oldest ones."""
    recent = deque((declare(f"old{number}") for number in range(500)), maxlen=500)
    stop = threading.Event()

    def change() -> None:
        for number in range(10_000_000):
            if stop.is_set():
                return
            recent.append(declare(f"new{number}"))

    interval = sys.getswitchinterval()
    sys.setswitchinterval(0.000_01)
    thread = threading.Thread(target=change)
    thread.start()
    yield
    stop.set()
    thread.join()
    sys.setswitchinterval(interval)


@pytest.mark.usefixtures("changing_consumers")
def test_the_check_for_moved_handlers_passes_while_other_consumers_come_and_go() -> None:
    engine = sqlite_engine("sqlite://")
    install(engine, ["inbox"])
    consumer = declare("stock")

    with engine.connect() as connection:
        assert [consumer.check(connection) for _ in range(100)] == [{}] * 100
