"""Eight relay processes on one table."""

import multiprocessing
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor

import pytest

from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.programs.draining import drain, ready
from tests.support.store.harness import event

pytestmark = pytest.mark.matrix("each_case_and_database")

PROCESSES = 8
EVENTS = 4_000


@pytest.fixture(scope="module")
def processes() -> Iterator[ProcessPoolExecutor]:
    """Yield a process pool for all databases. A fork server starts the processes, so they share no state."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tests.support.programs.draining"])
    with ProcessPoolExecutor(PROCESSES, context) as pool:
        for started in [pool.submit(ready) for _ in range(PROCESSES)]:
            started.result(60)
        yield pool


@pytest.mark.matrix("each_case")
def test_eight_processes_take_each_event_once(outbox: SqlOutbox, processes: ProcessPoolExecutor) -> None:
    """With valid leases and no crashes, no event is read twice, even if the clocks differ by up to a minute."""
    messages = [event(key=f"key-{n % 500}") for n in range(EVENTS)]
    outbox.add(messages)
    skews = [-30.0, 0.0, 30.0]
    running = [processes.submit(drain, outbox.url, f"relay-{n}", skews[n % len(skews)]) for n in range(PROCESSES)]
    taken = Counter(event_id for process in running for event_id in process.result(90))
    assert {event_id: count for event_id, count in taken.items() if count > 1} == {}
    assert taken.keys() == {message.event_id for message in messages}
    assert Counter(outbox.states().values()) == {"SENT": EVENTS}
    assert len({receipt.relay for receipt in outbox.receipts().values()}) > 1
