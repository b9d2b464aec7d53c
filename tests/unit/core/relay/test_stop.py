"""stop() is safe to call from a signal handler, which can run between any two lines of the relay's thread."""

import itertools
import sys
import threading
from typing import Any

import pytest

from pillarbox.core.consumer.handlers.handler_timeout import ThreadInterrupter
from pillarbox.core.relay.run_state import RunState
from pillarbox.core.relay.runner import RelayRunner
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.instances import record_instances
from tests.support.memory_store.store import MemoryOutbox, MemoryStore


@pytest.mark.parametrize("line", range(0, 40, 4))
def test_stop_does_not_wait_for_the_pause_that_it_interrupts(line: int, monkeypatch: pytest.MonkeyPatch) -> None:
    run_states = record_instances(monkeypatch, RunState)
    relay = RelayRunner(MemoryStore(MemoryOutbox(), relay_id="relay-1", lease=60.0), MemoryPublisher())
    (run_state,) = run_states
    lines = itertools.count()

    def interrupt(*_: object) -> Any:
        if next(lines) >= line:
            relay.stop()
        return interrupt

    def pause() -> None:
        # On Python 3.11, tracing hangs while an interrupt is pending, such as one left by an earlier test.
        ThreadInterrupter(lambda: None).cancel_pending()
        sys.settrace(interrupt)
        run_state.sleep(0.01)
        sys.settrace(None)

    thread = threading.Thread(target=pause, daemon=True)
    thread.start()
    thread.join(60)

    assert not thread.is_alive()
