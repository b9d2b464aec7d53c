"""Whatever reads a relay's outages gets the same answer, whether or not its outbox has tasks."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from pillarbox.brokers.publishing import Outcome, Unavailable
from pillarbox.core.relay import outages, routed_broker
from pillarbox.core.relay.partitions import Holds
from pillarbox.core.relay.task_failures import TaskFailures
from pillarbox.errors import AccessDeniedError, BrokerError, BrokerUnavailableError
from pillarbox.events.message import Message
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.deadlines import FOREVER
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.relay.in_memory import make_relay, message, messages, running
from tests.support.relay.outbox_forms import TASK_QUEUE, OutboxForm
from tests.support.relay.outbox_forms import form as form


class Broker(MemoryPublisher):
    """While it is down, it confirms nothing. With ``connect_error``, it accepts no connections either."""

    def __init__(self, connect_error: BrokerError | None) -> None:
        super().__init__()
        self.down = True
        self.connections = 0
        self._connect_error = connect_error

    def open(self) -> None:
        self.connections += 1
        if self.down and self._connect_error:
            raise self._connect_error

    def has_failed_repeatedly(self) -> bool:
        return self.connections + self.calls >= 8


@pytest.fixture(params=["refuses-connections", "accepts-connections"])
def broker(request: pytest.FixtureRequest) -> Broker:
    refused = BrokerUnavailableError("the memory broker is down")
    return Broker(refused if request.param == "refuses-connections" else None)


@pytest.fixture
def outbox(form: OutboxForm) -> MemoryOutbox:
    outbox = MemoryOutbox()
    outbox.add(messages(20, 1, form.destination))
    return outbox


@pytest.mark.parametrize("until_empty", [True, False], ids=["until-empty", "until-stopped"])
def test_run_fails_after_the_outage_timeout(
    form: OutboxForm, outbox: MemoryOutbox, broker: Broker, until_empty: bool
) -> None:
    relay = form.apply(make_relay(outbox, broker))

    expected = r"unreachable for \d+ s\. The remaining events stay in the outbox.*the memory broker is down"
    with pytest.raises(BrokerUnavailableError, match=expected):
        relay.run(until_empty=until_empty, outage_timeout=0.3)

    assert relay.stats.outages >= 1
    assert (relay.stats.sent, relay.stats.dead) == (0, 0)


def test_until_empty_run_that_starts_in_an_outage_waits_and_sends_everything(
    form: OutboxForm, outbox: MemoryOutbox, broker: Broker, caplog: pytest.LogCaptureFixture
) -> None:
    relay = form.apply(make_relay(outbox, broker))
    with ThreadPoolExecutor() as pool:
        run = pool.submit(relay.run, until_empty=True, outage_timeout=FOREVER)
        try:
            wait_until(lambda: broker.has_failed_repeatedly() or run.done())
        finally:
            broker.down = False
        run.result(60)

    assert len(broker.arrived) == 20
    assert [record.message for record in caplog.records if record.levelname == "ERROR" or record.exc_info] == []


def test_relay_is_not_ready_at_any_moment_of_an_outage(form: OutboxForm, outbox: MemoryOutbox, broker: Broker) -> None:
    relay = form.apply(make_relay(outbox, broker))
    seen = set()

    def observe() -> bool:
        health = relay.health()
        seen.add((relay.broker_reachable, health.live, health.ready, health.details["state"], health.cause))
        return broker.connections + broker.calls >= 20

    with running(relay):
        wait_until(lambda: "the memory broker is down" in str(relay.health().errors))
        wait_until(observe, interval=0.001)

        broker.down = False
        wait_until(lambda: len(broker.arrived) == 20 and relay.broker_reachable and relay.health().ready)

        assert relay.health().cause is None

    assert seen == {(False, True, False, "broker-outage", "broker-unavailable")}


def test_health_names_a_refused_login_as_the_cause(form: OutboxForm, outbox: MemoryOutbox) -> None:
    relay = form.apply(make_relay(outbox, Broker(AccessDeniedError("the password is wrong"))))
    with running(relay):
        wait_until(lambda: relay.health().cause == "access-denied", 10)


@pytest.fixture
def no_timed_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outages.DestinationOutages, "probe_delay", lambda *_: FOREVER)
    monkeypatch.setattr("pillarbox.core.relay.retries.MAX_PROBE_DELAY", FOREVER)


@pytest.mark.usefixtures("no_timed_retries")
def test_messages_are_sent_when_their_broker_returns_and_not_at_their_next_retry(
    form: OutboxForm, outbox: MemoryOutbox, broker: Broker
) -> None:
    with running(form.apply(make_relay(outbox, broker))):
        wait_until(broker.has_failed_repeatedly)
        broker.down = False
        wait_until(lambda: len(broker.arrived) == 20, 10)


@pytest.mark.usefixtures("no_timed_retries")
def test_tasks_are_sent_if_their_broker_returns_before_their_failure_is_recorded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    outbox, broker = MemoryOutbox(), Broker(None)
    outbox.add([message("k", 1, TASK_QUEUE)])
    has_seen_reconnect = threading.Event()
    make_due = Holds.make_due

    def make_due_and_report(holds: Holds, causes: set[str], now: float) -> None:
        make_due(holds, causes, now)
        if broker.calls:
            has_seen_reconnect.set()

    def delay_the_outcomes(*_: object) -> None:
        broker.down = False
        has_seen_reconnect.wait(10)

    monkeypatch.setattr(Holds, "make_due", make_due_and_report)
    monkeypatch.setattr(TaskFailures, "record", delay_the_outcomes)
    with running(OutboxForm("tasks").apply(make_relay(outbox, broker))):
        assert has_seen_reconnect.wait(10)
        wait_until(lambda: broker.arrived, 5)


@pytest.mark.usefixtures("no_timed_retries")
def test_relay_reconnects_if_a_broker_fails_before_the_thread_that_connected_has_ended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    outbox, broker = MemoryOutbox(), Broker(None)
    outbox.add([message("k", 1, TASK_QUEUE)])
    may_end = threading.Event()

    def create_slow_thread(target, **options) -> threading.Thread:
        return threading.Thread(target=lambda: (target(), may_end.wait(FOREVER)), **options)

    monkeypatch.setattr(routed_broker, "create_thread", create_slow_thread)
    relay = OutboxForm("tasks").apply(make_relay(outbox, broker))
    with running(relay):
        wait_until(lambda: relay.stats.retried)
        may_end.set()
        broker.down = False
        wait_until(lambda: broker.arrived, 5)


def test_until_empty_run_sends_what_the_previous_run_has_left_a_moment_ago(
    form: OutboxForm, outbox: MemoryOutbox, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outages.DestinationOutages, "probe_delay", lambda *_: FOREVER)
    for module in ("retries", "partitions"):
        monkeypatch.setattr(f"pillarbox.core.relay.{module}.MAX_PROBE_DELAY", FOREVER)
    with pytest.raises(BrokerUnavailableError):
        form.apply(make_relay(outbox, broker)).run(until_empty=True, outage_timeout=0.3)

    broker.down = False
    form.apply(make_relay(outbox, broker)).run(until_empty=True)

    assert len(broker.arrived) == 20


def test_until_empty_run_sends_the_rest_of_a_batch_in_which_the_broker_failed(form: OutboxForm) -> None:
    """These messages have no key, so only a hold on their destination shows that they still wait."""
    outbox = MemoryOutbox()
    outbox.add([message(None, number, form.destination) for number in range(40)])
    answers = iter([None] * 3 + [Unavailable("the broker has stopped")] * 37)
    publisher = MemoryPublisher(lambda _: next(answers, None))

    form.apply(make_relay(outbox, publisher)).run(until_empty=True)

    assert len(publisher.arrived) == 40


def test_until_empty_run_does_not_wait_for_a_wrong_password(form: OutboxForm, outbox: MemoryOutbox) -> None:
    relay = form.apply(make_relay(outbox, Broker(AccessDeniedError("wrong password"))))
    with pytest.raises(AccessDeniedError, match="wrong password"):
        relay.run(until_empty=True)


def test_until_empty_run_ignores_a_broker_for_which_no_task_waits(broker: Broker) -> None:
    outbox = MemoryOutbox()
    outbox.add(messages(3, 1))

    OutboxForm("tasks").apply(make_relay(outbox, broker)).run(until_empty=True, outage_timeout=0)

    assert set(outbox.states().values()) == {"SENT"}


def test_outage_ends_if_the_broker_accepts_connections_and_nothing_waits_for_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(routed_broker, "_UNUSED_SECONDS", 0.2)
    outbox, broker = MemoryOutbox(), Broker(None)
    outbox.add([message("k", 1, TASK_QUEUE)])
    relay = OutboxForm("tasks").apply(make_relay(outbox, broker))
    other_relay = OutboxForm("tasks").apply(make_relay(outbox, MemoryPublisher(), "b"))

    with running(relay):
        wait_until(lambda: not relay.broker_reachable)
        with running(other_relay):  # It gets the partition in which the task waits.
            wait_until(lambda: other_relay.stats.sent == 1)
            wait_until(lambda: relay.broker_reachable)


def test_stopping_waits_for_a_working_broker_while_another_one_is_down(broker: Broker) -> None:
    is_publishing, may_confirm = threading.Event(), threading.Event()

    def confirm_late(_: Message) -> Outcome | None:
        is_publishing.set()
        may_confirm.wait(FOREVER)
        return None

    outbox = MemoryOutbox()
    outbox.add([message("k", 1, TASK_QUEUE)])
    relay = OutboxForm("tasks").apply(make_relay(outbox, broker, broker_timeout=30, lease=FOREVER))
    relay.publisher.answer = confirm_late

    with relay.running():
        wait_until(lambda: not relay.broker_reachable)
        outbox.add([message("k", 2)])
        assert is_publishing.wait(30)
        threading.Timer(1.0, may_confirm.set).start()  # A relay that an outage has paused would not wait this long.

    assert relay.stats.sent == 1
