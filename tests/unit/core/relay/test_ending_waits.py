"""Each wait of a relay that runs with ``until_empty`` ends."""

import threading
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from pillarbox.brokers.publishing import Outcome, Rejected, Unknown
from pillarbox.core.relay import outages, retries
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.errors import BrokerUnavailableError, DatabaseUnavailableError, DeadlineExceededError
from pillarbox.events.message import Message
from pillarbox.events.partitions import PARTITIONS
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.deadlines import FOREVER
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.memory_store.store import MemoryStore
from tests.support.relay.in_memory import make_relay, message, messages
from tests.support.relay.outbox_forms import TASK_QUEUE, OutboxForm

SHORT_LEASE = {"lease": 0.6, "broker_timeout": 0.2}


@pytest.fixture
def outbox() -> MemoryOutbox:
    outbox = MemoryOutbox()
    outbox.add(messages(3, 1))
    return outbox


def run_until_empty(relay: RelayRunner, outage_timeout: float) -> None:
    """Raise TimeoutError if the run does not end by itself."""
    with ThreadPoolExecutor() as pool:
        try:
            pool.submit(relay.run, until_empty=True, outage_timeout=outage_timeout).result(20)
        finally:
            relay.stop()


def fail_in(operations: Collection[str], while_true: Callable[[], bool] = lambda: True) -> Callable[[str, str], None]:
    def fail(operation: str, _moment: str) -> None:
        if operation in operations and while_true():
            raise DatabaseUnavailableError("the server has gone")

    return fail


def test_a_task_that_once_waited_for_its_broker_does_not_keep_a_run_that_cannot_send_it() -> None:
    """The task's key is held because of the broker. Later relays lack its application, and hold its queue."""
    outbox = MemoryOutbox()
    outbox.add([message("k", 1, TASK_QUEUE)])
    frozen = MemoryPublisher(lambda _: Unknown("no answer", scope="destination", cause="broker-unavailable"))
    with pytest.raises(BrokerUnavailableError):
        run_until_empty(OutboxForm("tasks").apply(make_relay(outbox, frozen, **SHORT_LEASE)), outage_timeout=0)

    outbox.add([message("k", 2, TASK_QUEUE), *messages(50, 1, TASK_QUEUE)])
    for _ in range(2):  # The last run starts with both holds, so it never retries the key.
        run_until_empty(make_relay(outbox, MemoryPublisher()), outage_timeout=FOREVER)

    assert {hold.cause for hold in outbox.tables.holds.values()} == {"broker-unavailable", "no-broker"}


def test_a_run_waits_for_the_retry_of_a_single_key_whose_broker_was_unavailable(
    outbox: MemoryOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outages, "MIN_PROBE_DELAY", 0.3)
    answers = iter([None, Unknown("no answer", scope="destination", cause="broker-unavailable")])

    run_until_empty(make_relay(outbox, MemoryPublisher(lambda _: next(answers, None))), outage_timeout=FOREVER)

    assert set(outbox.states().values()) == {"SENT"}


def test_a_run_ends_if_the_broker_stays_unavailable_for_one_destination(outbox: MemoryOutbox) -> None:
    def answer(published: Message) -> Outcome | None:
        unavailable = Rejected("no leader", scope="destination", certain=True, cause="broker-unavailable")
        return unavailable if published.destination == "refunds" else None

    outbox.add([message("k", 1, "refunds")])
    publisher = MemoryPublisher(answer)
    with pytest.raises(BrokerUnavailableError, match="unavailable for some events"):
        run_until_empty(make_relay(outbox, publisher, **SHORT_LEASE), outage_timeout=0.1)

    assert len(publisher.arrived) == 3


def test_a_run_does_not_give_up_on_its_broker_while_events_are_being_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each probe of an unavailable destination adds one more event. Together, the probes outlast the run's limit."""
    monkeypatch.setattr(outages, "MIN_PROBE_DELAY", 0.1)
    monkeypatch.setattr(retries, "MAX_PROBE_DELAY", 0.1)
    outbox = MemoryOutbox()
    outbox.add([message("k", 1, "refunds")])
    later_events = messages(25, 1)

    def answer(published: Message) -> Outcome | None:
        if published.destination != "refunds":
            return None
        if later_events:
            outbox.add([later_events.pop()])
        return Rejected("no leader", scope="destination", certain=True, cause="broker-unavailable")

    publisher = MemoryPublisher(answer)
    with pytest.raises(BrokerUnavailableError, match="unavailable for some events"):
        run_until_empty(make_relay(outbox, publisher, lease=2.0, broker_timeout=0.2), outage_timeout=0.1)

    assert len(publisher.arrived) == 25


@pytest.mark.parametrize(
    "operations",
    [["register"], ["read", "has_work"], ["settle"], ["read", "renew"]],
    ids=["at-the-start", "reading", "settling", "only-the-heartbeat-notices"],
)
def test_a_run_ends_if_the_database_stays_unavailable(outbox: MemoryOutbox, operations: list[str]) -> None:
    relay = make_relay(outbox, MemoryPublisher(), **SHORT_LEASE)
    relay = replace(relay, store=MemoryStore(outbox, lease=0.6, fault=fail_in(operations)))

    with pytest.raises(DatabaseUnavailableError, match=r"unavailable for \d+ s.*the server has gone"):
        run_until_empty(relay, outage_timeout=0.3)


def test_a_run_continues_after_a_shorter_outage_of_the_database(outbox: MemoryOutbox) -> None:
    failures = iter([True] * 5)
    store = MemoryStore(outbox, fault=fail_in(["read"], lambda: next(failures, False)))

    run_until_empty(replace(make_relay(outbox, MemoryPublisher()), store=store), outage_timeout=FOREVER)

    assert set(outbox.states().values()) == {"SENT"}


def test_a_run_ends_if_another_relay_keeps_all_partitions(outbox: MemoryOutbox) -> None:
    stalled = MemoryStore(outbox, relay_id="stalled", lease=FOREVER)
    stalled.register(FOREVER)
    stalled.acquire(range(PARTITIONS))

    with pytest.raises(DeadlineExceededError, match="has not got a partition"):
        run_until_empty(make_relay(outbox, MemoryPublisher(), **SHORT_LEASE), outage_timeout=0.1)


def test_a_run_ends_if_the_publisher_hangs(outbox: MemoryOutbox) -> None:
    may_answer = threading.Event()

    def hang(_: Message) -> None:
        may_answer.wait(FOREVER)

    try:
        with pytest.raises(BrokerUnavailableError, match="has not finished a batch"):
            run_until_empty(make_relay(outbox, MemoryPublisher(hang), broker_timeout=0.01), outage_timeout=0.1)
    finally:
        may_answer.set()
