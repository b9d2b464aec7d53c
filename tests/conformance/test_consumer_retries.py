"""Which handlers a retry runs, and when it runs."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import Engine, select, update
from sqlalchemy.orm import Session

from pillarbox import Consumer, Received, RetryPolicy, install
from pillarbox.core.consumer.background import BackgroundConsumers
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.core.consumer.threads.loop import ConsumerLoop
from pillarbox.core.inbox.sql.parking import hash_key
from pillarbox.db.schema import inbox_hold, inbox_parked
from pillarbox.errors import HandlerMovedError, RetryLaterError
from pillarbox_lab.conformance.consumer_harness import WAIT, BrokerUnderTest, ConsumerHarness, Thing, write_effect
from services.waiting import wait_until
from tests.support.brokers.database import DatabaseUnderTest
from tests.support.brokers.kafka import KafkaBroker
from tests.support.brokers.memory import InMemoryBroker
from tests.support.brokers.rabbitmq import RabbitBroker
from tests.support.consumer.shared_database import shared_database
from tests.support.instances import record_instances
from tests.support.plugins.matrix import MAIN_DATABASES

TYPE = "thing.happened"
AN_HOUR = RetryPolicy(base=3600, max_attempts=3, jitter=False)


@pytest.fixture(scope="module", params=MAIN_DATABASES)
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, request.param, tmp_path_factory) as engine:
        install(engine, ["outbox"])
        yield engine


@pytest.fixture
def harness(under_test: BrokerUnderTest, database: Engine) -> ConsumerHarness:
    return ConsumerHarness(under_test, database)


class Service:
    """Counts its calls by payload. For the payloads in ``errors``, it raises the result of that function."""

    def __init__(self, *failing: int) -> None:
        self.calls = Counter[int]()
        self.errors: dict[int, Callable[[], Exception]] = dict.fromkeys(failing, ConnectionError)

    def call(self, event: Received[Thing]) -> None:
        make_error = self.errors.get(event.payload.n)
        self.calls[event.payload.n] += 1
        if make_error:
            raise make_error()

    def register(self, consumer: Consumer, name: str = "handle", *, atomic: bool = False) -> Consumer:
        def handle(event: Received[Thing]) -> None:
            self.call(event)

        handle.__qualname__ = name
        consumer.on(TYPE, atomic=atomic)(handle)
        return consumer


def send(harness: ConsumerHarness, count: int) -> list[str]:
    """Send events that each have their own key, and return their IDs."""
    messages = [harness.message(n, key=str(n)) for n in range(count)]
    harness.send(*messages)
    return [message.event_id for message in messages]


def run_until(consumer: Consumer, **counts: int) -> None:
    with consumer.start() as running:
        running.wait_until(lambda: counts.items() <= consumer.stats.as_dict().items(), WAIT)


def read_hold(harness: ConsumerHarness, n: int) -> Any:
    with harness.database.connect() as connection:
        query = select(inbox_hold).where(inbox_hold.c.key_hash == hash_key(harness.source, str(n)))
        return connection.execute(query).one()


def read_delay(harness: ConsumerHarness, n: int) -> float:
    hold = read_hold(harness, n)
    return float((hold.due_at - hold.scheduled_at).total_seconds())


class SucceededHandlers:
    def test_retries_and_a_replay_skip_them_and_a_rename_is_refused(self, harness: ConsumerHarness) -> None:
        email, sms, crm = Service(), Service(), Service(0)

        def deploy(consumer: Consumer, sms_name: str) -> Consumer:
            email.register(consumer, "email")
            sms.register(consumer, sms_name)
            return crm.register(consumer, "crm")

        old, ids = deploy(harness.consumer(), "sms"), send(harness, 1)
        run_until(old, dead=1)
        assert (email.calls[0], sms.calls[0], crm.calls[0]) == (1, 1, 3)

        crm.errors.clear()
        harness.act(old, "replay", *ids)
        with pytest.raises(HandlerMovedError):
            deploy(harness.consumer(old.name), "renamed").start()

        run_until(deploy(harness.consumer(old.name), "sms"), applied=1)
        assert (email.calls[0], sms.calls[0], crm.calls[0]) == (1, 1, 4)

    @pytest.mark.parametrize("keys", [1, 6])
    def test_batch_handler_gets_each_event_once(self, harness: ConsumerHarness, keys: int) -> None:
        consumer, emails = harness.consumer(workers=1, batch=3), list[int]()

        @consumer.on_batch(TYPE)
        def email(events: list[Received[Thing]]) -> None:
            assert events
            emails.extend(event.payload.n for event in events)

        @consumer.on(TYPE)
        def crm(event: Received[Thing]) -> None:
            if event.payload.n % 3 == 0 and event.attempt == 1:
                raise ConnectionError

        harness.send(*(harness.message(n, key=str(n % keys)) for n in range(9)))
        run_until(consumer, applied=9)
        assert sorted(emails) == [*range(9)]

    def test_handler_whose_writes_were_rolled_back_runs_again(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer()

        @consumer.on(TYPE)
        def write(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id, f"attempt {event.attempt}")

        @consumer.on(TYPE, atomic=True)
        def fail_once(event: Received[Thing]) -> None:
            assert event.attempt > 1

        send(harness, 1)
        run_until(consumer, applied=1)
        assert harness.notes() == ["attempt 2"]

    def test_middleware_gets_no_session_for_a_handler_that_may_be_skipped(self, harness: ConsumerHarness) -> None:
        consumer = Service().register(harness.consumer(), "email")
        has_session: list[bool] = []
        consumer.add_middleware(lambda call: nullcontext(has_session.append(call.session is not None)))
        send(harness, 1)
        run_until(consumer, applied=1)
        assert has_session == [False]


class RetryTimes:
    @pytest.mark.parametrize("atomic", [False, True])
    def test_one_success_recovers_all_keys_also_in_other_processes(
        self, harness: ConsumerHarness, atomic: bool
    ) -> None:
        service, ids = Service(*range(20)), send(harness, 20)
        old = service.register(harness.consumer(retry=AN_HOUR), atomic=atomic)
        run_until(old, retried=20)
        service.errors.clear()
        first, second = (service.register(harness.consumer(old.name, retry=AN_HOUR), atomic=atomic) for _ in range(2))
        with first.start(), second.start() as running:
            harness.act(old, "retry", ids[0])
            running.wait_until(lambda: harness.inbox_count(old) == 20, WAIT)
        assert service.calls == dict.fromkeys(range(20), 2)

    def test_failed_early_try_keeps_the_attempts_and_the_time_of_the_retry(self, harness: ConsumerHarness) -> None:
        service, ids = Service(*range(6)), send(harness, 6)
        consumer = service.register(harness.consumer(retry=RetryPolicy(base=3600, max_attempts=2, jitter=False)))
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.retried == 6, WAIT)
            due_at = read_hold(harness, 0).due_at - timedelta(minutes=30)
            with harness.database.begin() as connection:
                connection.execute(update(inbox_hold).where(inbox_hold.c.consumer == consumer.name), {"due_at": due_at})
            del service.errors[0]
            harness.act(consumer, "retry", ids[0])
            running.wait_until(lambda: service.calls.total() >= 6 + 1 + 2, WAIT)
        assert service.calls.total() == 6 + 1 + 2
        assert [(row.state, row.attempts) for row in harness.parked(consumer)] == [("RETRY", 1)] * 5
        assert all(abs(read_hold(harness, n).due_at - due_at) < timedelta(minutes=1) for n in range(1, 6))

    def test_other_errors_and_much_longer_failures_are_not_tried_early(self, harness: ConsumerHarness) -> None:
        service, ids = Service(0, 1, 2), send(harness, 4)
        service.errors[3] = TimeoutError
        consumer = service.register(harness.consumer(retry=AN_HOUR))
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.retried == 4, WAIT)
            with harness.database.begin() as connection:
                connection.execute(update(inbox_parked).where(inbox_parked.c.event_id == ids[2]), {"attempts": 3})
            service.errors.clear()
            harness.act(consumer, "retry", ids[0])
            running.wait_until(lambda: consumer.stats.applied >= 2, WAIT)
        assert [read_delay(harness, n) for n in (2, 3)] == pytest.approx([3600, 3600], abs=WAIT)

    def test_retry_after_is_a_minimum_also_for_early_tries(self, harness: ConsumerHarness) -> None:
        service, ids = Service(), send(harness, 3)
        service.errors = {
            0: lambda: RetryLaterError("busy", seconds=1),
            1: lambda: RetryLaterError("busy", seconds=1000),
            2: lambda: RetryLaterError("busy", seconds=7200),
        }
        consumer = service.register(harness.consumer(retry=AN_HOUR))
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.retried == 3, WAIT)
            assert [read_delay(harness, n) for n in range(3)] == pytest.approx([3600, 3600, 7200], abs=WAIT)
            service.errors.clear()
            harness.act(consumer, "retry", ids[0])
            running.wait_until(lambda: consumer.stats.applied, WAIT)
        assert [read_delay(harness, n) for n in (1, 2)] == pytest.approx([1000, 7200], abs=2 * WAIT)

    def test_call_that_times_out_after_the_recovery_is_tried_early(self, harness: ConsumerHarness) -> None:
        service, ids, recovered = Service(0, 1), send(harness, 3), threading.Event()
        service.errors[2] = lambda: ConnectionError(recovered.wait(WAIT))
        consumer = service.register(harness.consumer(retry=AN_HOUR, workers=4))
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.retried == 2 and service.calls[2], WAIT)
            service.errors.clear()
            harness.act(consumer, "retry", ids[0])
            running.wait_until(lambda: consumer.stats.applied == 2, WAIT)
            recovered.set()
            running.wait_until(lambda: consumer.stats.applied == 3, WAIT)

    def test_until_empty_tries_a_failing_event_once_in_each_run(
        self, harness: ConsumerHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        service = Service(0)
        consumer = service.register(harness.consumer(retry=RetryPolicy(base=0.001, cap=0.001)))
        loops = record_instances(monkeypatch, ConsumerLoop)
        config = replace(runtime_of(consumer).load_config(), until_empty=True)
        send(harness, 1)
        for run in (1, 2):
            with BackgroundConsumers([consumer], lambda _: config).running():
                wait_until(lambda: consumer.stats.retried >= run and len(loops) == run and loops[-1].is_idle())  # noqa: B023
            assert service.calls[0] == run


class TestOnSQLite(InMemoryBroker, SucceededHandlers, RetryTimes):
    @pytest.fixture(scope="class")
    @classmethod
    def database(cls, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
        with shared_database(request, "sqlite", tmp_path_factory) as engine:
            yield engine


@pytest.mark.matrix("each_case")
class TestDatabaseBroker(SucceededHandlers, RetryTimes):
    @pytest.fixture
    def under_test(self, database: Engine) -> Iterator[DatabaseUnderTest]:
        with closing(DatabaseUnderTest(database.url.render_as_string(hide_password=False))) as under_test:
            yield under_test


@pytest.mark.long
class TestKafka(KafkaBroker, SucceededHandlers, RetryTimes): ...


@pytest.mark.long
class TestRabbitMQ(RabbitBroker, SucceededHandlers, RetryTimes): ...
