"""Dramatiq messages sent through the outbox."""

import signal
from contextlib import ExitStack
from datetime import timedelta

import dramatiq
import pytest
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from dramatiq.brokers.stub import StubBroker
from dramatiq.middleware import MiddlewareError
from sentry_sdk.integrations.dramatiq import SentryMiddleware
from sqlalchemy import text
from sqlalchemy.orm import Session

from pillarbox import Event, Outbox, errors, relay_for
from pillarbox.frameworks.dramatiq import once, send
from services.waiting import wait_until
from tests.support.frameworks.workers import installed_engine, log_work, logged_work, worker
from tests.support.outbox.state_query import DELIVERIES
from tests.support.programs.dramatiq_worker import actor_on


@pytest.fixture
def engine(sqlite_url):
    with installed_engine(sqlite_url) as engine:
        yield engine


def drain_queue(broker):
    dramatiq_worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=20)
    dramatiq_worker.start()
    try:
        broker.join("default", fail_fast=True, timeout=20_000)
    finally:
        dramatiq_worker.stop()


def test_a_kill_after_the_commit_and_a_retry_leave_one_effect_each(mysql_url, rabbitmq_url, tmp_path):
    command = ("-m", "tests.support.programs.dramatiq_worker", mysql_url, rabbitmq_url)
    with installed_engine(mysql_url) as engine, ExitStack() as stack:
        reserve = actor_on(RabbitmqBroker(url=rabbitmq_url, confirm_delivery=True), engine)
        stack.enter_context(relay_for(mysql_url, tasks=reserve.broker).running())
        with Session(engine) as session:
            send(session, reserve, "ghost")
            session.rollback()
            first = reserve.message_with_options(args=("dies",), broker_priority=1)
            send(session, first | reserve.message_with_options(args=("fails",), pipe_ignore=True))
            session.commit()
        with worker(tmp_path, *command) as killed:
            assert killed.wait(60) == -signal.SIGKILL
        assert logged_work(engine) == ["dies"]
        with worker(tmp_path, *command):
            wait_until(lambda: "fails" in logged_work(engine), 60)
        assert logged_work(engine) == ["dies", "fails"]


def test_a_relay_sends_due_messages_through_dramatiq_and_events_to_its_broker(engine):
    reserve = actor_on(StubBroker(), engine)
    with Session(engine) as session, session.begin():
        for delay in (600_000, timedelta(hours=1)):
            send(session, reserve.message_with_options(args=("later",), delay=delay))
        other_event = Outbox().add(session, Event({}, type="order.placed"), "orders")
        message_id = send(session, reserve, label="now")

    def settled():
        with engine.connect() as connection:
            rows = connection.execute(text(f"SELECT event_id, status FROM {DELIVERIES}")).all()
        return {(message_id, "SENT"), (str(other_event.id), "SENT")} <= set(rows)

    with relay_for(engine, "database", tasks=reserve.broker).running():
        wait_until(settled)
    drain_queue(reserve.broker)
    assert logged_work(engine) == ["now"]


def test_a_directly_called_actor_runs_each_time(engine):
    reserve = actor_on(StubBroker(), engine)

    @dramatiq.actor
    def both():
        reserve("a")
        reserve("b")

    both.send()
    drain_queue(reserve.broker)
    assert logged_work(engine) == ["a", "b"]


def test_a_pipeline_result_that_a_crash_could_lose_is_refused(engine):
    reserve = actor_on(StubBroker(), engine)

    @dramatiq.actor(max_retries=0)
    @once("stock")
    def count(session):
        return session.execute(log_work("counted")).rowcount

    (count.message() | reserve.message()).run()
    with pytest.raises(errors.InvalidConsumerError, match="pipeline"):
        drain_queue(reserve.broker)
    assert logged_work(engine) == []


def test_message_ids_that_the_inbox_cannot_store_each_run_once(engine):
    broker = actor_on(StubBroker(), engine).broker

    @dramatiq.actor(max_retries=0)
    @once("stock")
    def record_number(number, session):
        session.execute(log_work(number))

    for number, message_id in [*enumerate(["x" * 200, "x" * 201, "a\0"])] * 2:
        broker.enqueue(record_number.message(number).copy(message_id=message_id))
    drain_queue(broker)
    assert logged_work(engine) == ["0", "1", "2"]


def test_invalid_calls_raise_errors_that_explain_the_fix(engine):
    reserve = actor_on(StubBroker(), engine)
    with Session(engine) as session:
        with pytest.raises(errors.InvalidEventError, match="takes an actor"):
            send(session, reserve.message(), 1)
        with pytest.raises(errors.SerializationError, match="Pass IDs"):
            send(session, reserve, object())
        dramatiq.set_broker(StubBroker())
        with pytest.raises(errors.ConfigError, match="may be for another one"):
            send(session, reserve.message(1))
        with pytest.raises(errors.InvalidConsumerError, match="configure"):
            send(session, dramatiq.actor(lambda: None, actor_name="unconfigured"))


def test_a_middleware_that_may_need_the_request_is_refused_unless_it_only_traces(engine):
    class Tenant(dramatiq.Middleware):
        def before_enqueue(self, broker, message, delay):
            message.options["tenant"] = "the current one"

    reserve = actor_on(StubBroker(), engine)
    reserve.broker.add_middleware(SentryMiddleware())
    with Session(engine) as session, session.begin():
        send(session, reserve, "a")

        reserve.broker.add_middleware(type("Inherited", (Tenant,), {})())
        with pytest.raises(errors.ConfigError, match=r"(?s)Inherited has before_enqueue.*pillarbox_relay_safe"):
            send(session, reserve, "b")

        assert session.scalar(text("SELECT COUNT(*) FROM pillarbox_event")) == 1


def test_a_middleware_runs_after_the_commit_and_its_refusal_delays_no_other_message(engine):
    seen = set()

    class Unique(dramatiq.Middleware):
        pillarbox_relay_safe = True

        def before_enqueue(self, broker, message, delay):
            if message.args in seen:
                raise MiddlewareError("already queued")
            seen.add(message.args)

    reserve = actor_on(StubBroker(), engine)
    reserve.broker.add_middleware(Unique())
    with Session(engine) as session:
        send(session, reserve, "a")
        session.rollback()
        for label in "aaabcd":
            send(session, reserve, label)
        session.commit()
    assert not seen

    def statuses():
        with engine.connect() as connection:
            return sorted(connection.scalars(text(f"SELECT status FROM {DELIVERIES}")))

    with relay_for(engine, tasks=reserve.broker).running():
        wait_until(lambda: statuses() == ["RETRY"] * 2 + ["SENT"] * 4)


def test_messages_wait_if_a_rabbitmq_broker_does_not_wait_for_confirmations(engine, rabbitmq_url):
    reserve = actor_on(RabbitmqBroker(url=rabbitmq_url), engine)
    with Session(engine) as session, session.begin():
        send(session, reserve, "a")

    relay_for(engine, tasks=reserve.broker).run(until_empty=True)

    with engine.connect() as connection:
        attempts, cause, error = connection.execute(text("SELECT attempts, cause, error FROM pillarbox_parked")).one()
    assert (attempts, cause) == (0, "no-broker")
    assert "confirm_delivery=True" in error


def test_each_message_goes_to_its_actors_broker_and_its_record_to_that_brokers_database(engine, tmp_path):
    with installed_engine(f"sqlite:///{tmp_path}/mail.db") as mail_engine:
        mail = actor_on(StubBroker(), mail_engine, name="mail")
        shop = actor_on(StubBroker(), engine)  # This one is now the global broker.
        with Session(engine) as session, session.begin():
            send(session, mail, "mail")
            send(session, dramatiq.pipeline([mail.message("mail too")], broker=mail.broker))
            send(session, shop, "shop")

        relay_for(engine, tasks=[shop.broker, mail.broker]).run(until_empty=True)
        drain_queue(mail.broker)
        drain_queue(shop.broker)

        assert (logged_work(mail_engine), logged_work(engine)) == (["mail", "mail too"], ["shop"])
