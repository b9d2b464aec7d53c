"""Celery tasks sent through the outbox, tested with real workers and in process."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime, timedelta
from unittest.mock import patch
from uuid import uuid4

import kombu
import pytest
from celery import Task, chord, group
from celery.app.routes import Router
from celery.exceptions import Ignore, Retry, SoftTimeLimitExceeded
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.event import listen
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from pillarbox import Event, Exchange, Outbox, errors, relay_for
from pillarbox.brokers.publishing import Confirmed, Rejected, Unavailable, Unknown
from pillarbox.brokers.tasks.celery import CeleryApplication
from pillarbox.brokers.tasks.publisher import TaskPublisher
from pillarbox.events.destination import CELERY_QUEUE_DEFINITION
from pillarbox.events.event import to_message
from pillarbox.frameworks.celery import configure, delay, once
from pillarbox.frameworks.celery.capture import capture_events, capturing
from pillarbox.frameworks.celery.tasks import make_signature
from pillarbox.testing import OutboxRecorder
from pillarbox_lab.proxy import FaultProxy
from services.waiting import wait_until
from tests.support.frameworks.workers import installed_engine, log_work, logged_work, worker
from tests.support.programs.celery_worker import application, run_as_worker

UNREACHABLE_BROKER = "amqp://127.0.0.1:1"


@pytest.fixture
def engine(sqlite_url):
    with installed_engine(sqlite_url) as engine:
        yield engine


@pytest.fixture
def app(engine):
    with application(engine, UNREACHABLE_BROKER) as app:
        yield app


def check_tasks_in_worker(database, broker, backend, folder):
    with installed_engine(database) as engine, application(engine, broker, backend) as app:
        double, flaky, describe = (app.tasks[name] for name in ("double", "flaky", "describe"))

        def commit(*call, **kwargs):
            with Session(engine) as session, session.begin():
                return app.AsyncResult(delay(session, *call, **kwargs))

        def wait_for_result(result):
            return result.get(timeout=60, interval=0.05)

        with Session(engine) as rolled_back:
            delay(rolled_back, double.s(-1) | double.s())
            rolled_back.rollback()
        options = {"priority": 3, "serializer": "pickle", "compression": "gzip", "time_limit": 60.5}
        described = commit(describe.s({1j}).set(**options))  # its queue does not exist yet
        with (
            relay_for(database, tasks=app).running(),
            worker(folder, "-m", "tests.support.programs.celery_worker", database, broker, backend),
        ):
            expected = {"routing_key": "routed", "priority": 3, "value": "{1j}", "limits": [60.5, None]}
            assert wait_for_result(described).items() >= {**expected, "inherited": False}.items()
            now, later = time.time(), commit(describe.s(0).set(countdown=1))
            disconnected = commit(app.tasks["disconnect"])
            expired, retried = commit(double.s(-2).set(countdown=2, expires=2)), commit(flaky)
            gathered = commit(chord([double.s(5), double.s(6)], describe.s()))
            named = double.s(7).set(task_id="order-7", link=double.s())
            assert wait_for_result(commit(named)) == 14
            commit(named)
            assert wait_for_result(later)["at"] >= now + 1
            assert (wait_for_result(retried), wait_for_result(gathered)["value"]) == ("done", "[10, 12]")
            wait_until(lambda: expired.state == "REVOKED")
            before = commit(double, 3, die_at="consumer.after-handler")
            after = commit(double.s(1, die_at="consumer.after-commit") | double.s())
            assert (wait_for_result(before), wait_for_result(after), wait_for_result(disconnected)) == (6, 4, 16)
        assert len(list(folder.glob("consumer.*"))) == 2
        assert logged_work(engine) == ["1", "14", "2", "3", "5", "6", "7", "8", "disconnect", "try 2"]


def test_tasks_keep_their_options_and_apply_once_when_workers_are_killed(postgres_url, rabbitmq_url, tmp_path):
    check_tasks_in_worker(postgres_url, rabbitmq_url, f"db+{postgres_url}", tmp_path)


@pytest.mark.long
def test_the_rpc_result_backend_works(mysql_url, rabbitmq_url, tmp_path):
    with installed_engine(mysql_url) as engine, application(engine, rabbitmq_url, "rpc://") as app:
        with Session(engine) as session, session.begin():
            task_id = delay(session, app.tasks["double"], 4)
        with (
            relay_for(mysql_url, tasks=app).running(),
            worker(tmp_path, "-m", "tests.support.programs.celery_worker", mysql_url, rabbitmq_url, "rpc://"),
        ):
            wait_until(lambda: logged_work(engine) == ["4"], 60)
            assert app.AsyncResult(task_id).get(timeout=20) == 8


def test_delay_needs_no_broker_and_the_task_id_is_the_event_id(app, engine, pillarbox_outbox):
    app.conf.task_send_sent_event = True
    with Session(engine) as session, session.begin():
        task_id = delay(session, app.signature("elsewhere"), 7, to="a@b", task=1, session=2)
    event = pillarbox_outbox.committed().one()
    assert (str(event.id), event.type, event.to) == (task_id, "elsewhere", "celery:shop/celery")
    assert event.payload[:2] == [[7], {"to": "a@b", "task": 1, "session": 2}]


def test_a_task_that_retries_after_a_lost_connection_also_retries_if_delay_notices_it(postgres_url):
    with installed_engine(postgres_url) as engine, application(engine, UNREACHABLE_BROKER) as app:

        @app.task(bind=True, autoretry_for=(OperationalError,))
        def place_order(task):
            with Session(engine) as session, session.begin(), engine.connect() as other:
                if task.request.retries == 0:
                    process_id = session.scalar(text("SELECT pg_backend_pid()"))
                    other.execute(text("SELECT pg_terminate_backend(:id, 30000)"), {"id": process_id})
                delay(session, app.tasks["double"], 1)
            return task.request.retries

        assert place_order.apply().get() == 1


def test_a_plain_delay_still_goes_to_the_broker(engine, tmp_path):
    with application(engine, "memory://") as app, Session(engine) as session, app.connection() as connection:
        call = app.tasks["double"].s(1).set(queue=tmp_path.name)
        delay(session, call)
        with pytest.raises(errors.SerializationError):
            delay(session, app.tasks["double"], object())
        session.rollback()
        sent = call.delay()
        assert connection.SimpleQueue(tmp_path.name).get_nowait().headers["id"] == sent.id


def test_a_plain_delay_in_another_thread_is_not_captured(engine, tmp_path):
    with application(engine, "memory://") as app, app.connection() as connection, ThreadPoolExecutor(1) as executor:
        with capturing([app]) as captured:
            sent = executor.submit(app.tasks["double"].s(1).set(queue=tmp_path.name).delay).result()

        assert captured == []
        assert connection.SimpleQueue(tmp_path.name).get_nowait().headers["id"] == sent.id


def test_a_call_is_still_captured_after_a_nested_capture_has_ended(app):
    """For example, a receiver of ``before_task_publish`` calls ``delay`` between two tasks of a group."""
    with capturing([app]) as outer:
        _, inner = capture_events(app.tasks["double"].s(1))
        app.tasks["double"].apply_async([2], retry=False)

    assert (len(inner), len(outer)) == (1, 1)


def test_each_task_of_a_group_is_stored_with_its_own_queue_and_time(app, engine):
    double = app.tasks["double"]
    call = group(double.s(1), double.s(2).set(countdown=3_600), double.s(3).set(queue="urgent"))
    with Session(engine) as session, session.begin():
        delay(session, call)

    query = "SELECT destination, state FROM pillarbox_event LEFT JOIN pillarbox_parked USING (id) ORDER BY id"
    with engine.connect() as connection:
        assert connection.execute(text(query)).all() == [
            ("celery:shop/celery", None),
            ("celery:shop/celery", "SCHEDULED"),
            ("celery:shop/urgent", None),
        ]


@pytest.mark.parametrize("options", [{}, {"countdown": 3_600}])
def test_a_larger_group_takes_no_more_statements(app, engine, options):
    statements = []
    listen(engine, "after_cursor_execute", lambda *_: statements.append(1))

    def count_statements(size):
        calls = [app.tasks["double"].s(number).set(queue=f"queue{number % 2}", **options) for number in range(size)]
        statements.clear()
        with Session(engine) as session, session.begin():
            delay(session, group(calls))
        return len(statements)

    count_statements(2)  # The first call inspects the tables.
    assert count_statements(4) == count_statements(40)
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT COUNT(*) FROM pillarbox_event")) == 46


def test_a_producer_or_connection_for_another_broker_is_refused_anywhere_in_a_call(app, engine):
    app.conf.broker_read_url = "amqp://127.0.0.1:1/other"  # The relay does not send tasks there.
    double = app.tasks["double"]
    with app.connection_for_write("amqp://127.0.0.1:1/other") as connection, Session(engine) as session:
        with pytest.raises(errors.InvalidEventError, match="another broker"):
            delay(session, double.apply_async, [1], producer=kombu.Producer(connection))
        with pytest.raises(errors.InvalidEventError, match="another broker"):
            delay(session, group(double.s(1), double.s(2).set(connection=connection)))


def test_every_part_of_a_group_goes_through_the_outbox(app, engine):
    with application(engine, UNREACHABLE_BROKER) as other:
        _, captured = capture_events(
            group(celery_app.tasks["double"].s(1) | celery_app.tasks["double"].s() for celery_app in (app, other))
        )
    assert len(captured) == 2


def test_a_call_keeps_its_own_router(app):
    router = Router([lambda *_, **__: {"queue": "chosen"}], app.amqp.queues, create_missing=True, app=app)
    with capturing([app]) as captured:
        app.tasks["double"].apply_async([1], router=router)

    assert [outgoing.to.name for outgoing in captured] == ["celery:shop/chosen"]


def test_a_queue_object_is_stored_unless_the_application_defines_it_in_the_same_way(app):
    def make_queue(exchange_type):
        return kombu.Queue("billing", kombu.Exchange("tasks", exchange_type), routing_key="bill")

    app.conf.task_queues = [make_queue("direct")]
    with capturing([app]) as captured:
        for exchange_type in ("direct", "topic"):
            app.tasks["double"].apply_async([1], queue=make_queue(exchange_type))

    assert [CELERY_QUEUE_DEFINITION in outgoing.event.headers for outgoing in captured] == [False, True]


def test_reusing_a_signature_creates_new_task_ids(app):
    double = app.tasks["double"]
    for call in (double.s(1), double.s(1) | double.s(), group(double.s(1), double.s(2))):
        ids = [
            captured.event.headers["correlation_id"]
            for _ in range(2)
            for captured in capture_events(make_signature(call, (), {}))[1]
        ]
        assert len(set(ids)) == len(ids) >= 2


def test_an_eta_becomes_the_events_available_at(app):
    eta = datetime.now(UTC) + timedelta(days=3)
    for given in (eta, eta.isoformat(), eta.replace(tzinfo=None)):
        assert capture_events(app.tasks["double"].s(1).set(eta=given))[1][0].available_at == eta


def test_the_configured_outbox_is_used(app, engine):
    configure(app, outbox=Outbox(max_payload_bytes=10))
    with Session(engine) as session, pytest.raises(errors.PayloadTooLargeError):
        delay(session, app.tasks["double"], 1)


@pytest.mark.filterwarnings("ignore:.*was never awaited")
def test_delay_must_be_awaited_with_an_async_session(app, engine):
    recorder = OutboxRecorder()  # The fixture would fail this test, which omits an `await` on purpose.

    async def work():
        async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
        async with AsyncSession(async_engine) as session:
            task_id = await delay(session, app.tasks["double"], 1)
            await session.commit()
            delay(session, app.tasks["double"], 2)
            with pytest.raises(errors.NotAwaitedError, match="delay"):
                await session.commit()
        await async_engine.dispose()
        return task_id

    with recorder.listening():
        assert asyncio.run(work()) == str(recorder.committed().one().id)


def test_an_eager_task_runs_after_the_commit_with_its_task_id(app, engine, pillarbox_outbox):
    app.conf.task_always_eager = True
    double = app.tasks["double"]
    with Session(engine) as session:
        delay(session, double, 9)
        session.rollback()
        task_id = delay(session, double, 1)
        delay(session, double.s(2) | double.s())
        delay(session, group(double.s(3) | double.s(), double.s(5)))
        delay(session, chord([double.s(7) | double.s(), double.s(11)], double.si(13)))
        assert logged_work(engine) == []
        session.commit()
    double.apply([8], task_id=task_id)
    assert logged_work(engine) == sorted(["1", "2", "3", "4", "5", "6", "7", "14", "11", "13"])
    assert not pillarbox_outbox.committed()


@pytest.mark.parametrize("is_eager", [False, True], ids=["stored", "eager"])
def test_a_call_commits_or_rolls_back_with_a_scoped_session(app, engine, pillarbox_outbox, is_eager):
    app.conf.task_always_eager = is_eager
    with closing(scoped_session(sessionmaker(engine))) as session:
        for number, end_transaction in ((1, session.rollback), (2, session.commit)):
            delay(session, app.tasks["double"], number)
            end_transaction()

        session.execute(log_work("order"))
        with session.begin_nested():
            delay(session, app.tasks["double"], 3)
        with session.begin_nested() as savepoint:
            with session.begin_nested():
                delay(session, app.tasks["double"], 4)
            savepoint.rollback()
        session.commit()

    stored = [event.payload[0] for event in pillarbox_outbox.committed()]
    assert (logged_work(engine), stored) == ((["2", "3", "order"], []) if is_eager else (["order"], [[2], [3]]))


def test_a_task_that_is_called_directly_runs_each_time(app, engine):
    assert [app.tasks["double"](1), app.tasks["double"](n=1)] == [2, 2]
    assert logged_work(engine) == ["1", "1"]


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
@pytest.mark.parametrize("option", ["acks_late", "reject_on_worker_lost"])
def test_a_task_that_a_crash_would_lose_is_refused(app, engine, option):
    @app.task(shared=False, **{option: False})
    def forward():
        return app.tasks["double"].run(1)

    with pytest.raises(errors.InvalidConsumerError, match="task_acks_late"):
        run_as_worker(forward)
    assert logged_work(engine) == []


def test_each_call_that_a_task_makes_to_a_function_with_once_runs(app, engine):
    @app.task(shared=False)
    def double_all():
        return [app.tasks["double"].run(number) for number in (1, 2)]

    assert run_as_worker(double_all) == [2, 4]
    assert logged_work(engine) == ["1", "2"]


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_a_task_with_once_is_told_to_send_another_instead_of_calling_it(postgres_url, pillarbox_outbox):
    with installed_engine(postgres_url) as engine, application(engine, UNREACHABLE_BROKER) as app:

        @app.task(shared=False)
        @once("maths")
        def forward(session, directly):
            return app.tasks["double"].run(1) if directly else delay(session, app.tasks["double"], 1)

        with pytest.raises(errors.SecondConnectionError, match="send it as a task"):
            run_as_worker(forward, True)
        assert logged_work(engine) == []
        assert run_as_worker(forward, False) == pillarbox_outbox.one().id


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_without_a_result_backend_ignore_commits_unless_it_must_stop_a_chain(app, engine):
    @app.task(shared=False)
    @once("stock")
    def stop(label, session):
        session.execute(log_work(label))
        raise Ignore

    with pytest.raises(errors.InvalidConsumerError, match="result_backend"):
        run_as_worker(stop, "in a chain", chain=[app.tasks["double"].si(1)])
    run_as_worker(stop, "alone")
    with pytest.raises(Ignore):
        stop("called directly")

    assert logged_work(engine) == ["alone", "called directly"]


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_a_task_cannot_store_a_call_of_itself_that_would_be_skipped(app):
    @app.task(bind=True, shared=False)
    @once("stock")
    def repeat(self, task_id, session):
        delay(session, self.s(None).set(task_id=task_id))

    with pytest.raises(errors.InvalidConsumerError, match="its own task ID"):
        run_as_worker(repeat, "t-1")
    assert run_as_worker(repeat, "t-2") is None


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_without_its_database_a_task_is_sent_again_whatever_its_class_does(engine, tmp_path):
    class NeedsDatabase(Task):
        def apply_async(self, *args, **options):
            raise OSError("the database is down")

    with application(engine, "memory://") as app, app.connection() as connection:

        @app.task(base=NeedsDatabase, shared=False)
        @once("stock", sessionmaker(create_engine("postgresql+psycopg://127.0.0.1:1/shop")))
        def reserve(): ...

        with pytest.raises(Retry):
            run_as_worker(reserve, delivery_info={"exchange": "", "routing_key": tmp_path.name})
        assert connection.SimpleQueue(tmp_path.name).get_nowait().headers["id"] == "t-1"


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_a_task_that_is_already_acknowledged_is_refused_before_it_uses_the_database(app):
    @app.task(acks_late=False, shared=False)
    @once("stock", sessionmaker(create_engine("postgresql+psycopg://127.0.0.1:1/shop")))
    def reserve(): ...

    with pytest.raises(errors.InvalidConsumerError, match="would be lost if its worker crashed"):
        run_as_worker(reserve, delivery_info={})


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_a_task_waits_before_it_returns_to_its_broker_and_returns_even_after_its_soft_time_limit(app):
    app.conf.task_publish_retry = False
    app.conf.broker_transport_options = {"max_retries": 0}

    @app.task(shared=False)
    @once("stock", sessionmaker(create_engine("postgresql+psycopg://127.0.0.1:1/shop")))
    def reserve(): ...

    with patch("pillarbox.frameworks.celery.running.time") as clock:
        clock.sleep.side_effect = SoftTimeLimitExceeded
        ending = run_as_worker(reserve, delivery_info={})

    clock.sleep.assert_called_once_with(3)
    assert ending.exception.exc.requeue


def test_the_refusal_of_replace_does_not_claim_that_the_task_has_once(app):
    @app.task(name="dispatch", bind=True, shared=False)
    def dispatch(self):
        app.tasks["double"].run(1)
        return self.replace(app.tasks["double"].si(4))

    with pytest.raises(errors.InvalidConsumerError, match=r"dispatch cannot call replace\(\) during or after a func"):
        dispatch.apply(throw=True)


def test_only_a_task_without_once_can_be_replaced_even_in_eager_mode(app, engine):
    def forward(self):
        return self.replace(app.tasks["double"].si(4))

    with pytest.raises(errors.InvalidConsumerError, match="cannot call replace"):
        app.task(once("stock")(forward), name="with once", bind=True, shared=False).apply(throw=True)
    assert logged_work(engine) == []

    assert app.task(forward, bind=True, shared=False).apply(throw=True).result == 8


def swallow_an_error(session):
    with pytest.raises(Exception, match="nowhere"):
        session.execute(text("SELECT * FROM nowhere"))


def test_a_task_that_ends_its_transaction_is_rolled_back_and_can_run_again(app, postgres_url):
    with installed_engine(postgres_url) as engine:

        @app.task(shared=False)
        @once("stock", sessionmaker(engine))
        def end_transaction(end, session):
            session.execute(log_work("written"))
            end(session)

        for end in (Session.close, Session.rollback, swallow_an_error):
            with pytest.raises(errors.HandlerEndedTransactionError):
                end_transaction.apply([end], task_id="t-1", throw=True)
            assert logged_work(engine) == []
        end_transaction.apply([Session.commit], task_id="t-1", throw=True)
        assert logged_work(engine) == ["written"]


def test_task_ids_that_the_inbox_cannot_store_each_run_once(app, engine):
    @app.task(shared=False)
    @once("stock", sessionmaker(engine))
    def record_number(number, session):
        session.execute(log_work(number))

    for number, task_id in [*enumerate(["x" * 200, "x" * 201, "a\0"])] * 2:
        record_number.apply([number], task_id=task_id, throw=True)
    assert logged_work(engine) == ["0", "1", "2"]


def test_invalid_calls_raise_errors_that_explain_the_fix(app, engine):
    double = app.tasks["double"]
    with Session(engine) as session:
        with pytest.raises(errors.InvalidEventError, match="without calling it"):
            delay(session, None)
        with pytest.raises(errors.InvalidEventError, match="chain without arguments"):
            delay(session, double.s() | double.s(), 1)
        with pytest.raises(errors.InvalidEventError, match="chain without arguments"):
            delay(session, double.s() | double.s(), n=1)
        with pytest.raises(errors.SerializationError, match="Pass IDs"):
            delay(session, double, object())
        with pytest.raises(TypeError, match="missing 1 required positional argument: 'n'"):
            delay(session, double)
        with pytest.raises(errors.NoTransactionError):
            delay(engine, double, 1)
        app.conf.task_protocol = 1
        with pytest.raises(errors.ConfigError, match="task_protocol"):
            delay(session, double, 1)
    with pytest.raises(errors.InvalidHandlerError, match="below"):
        once("maths")(double)
    with pytest.raises(errors.InvalidHandlerError, match="plain function"):
        once("maths")(asyncio.sleep)
    configure(app)
    with pytest.raises(errors.InvalidConsumerError, match="sessionmaker"):
        double(1)


def publisher_of(app, timeout=5.0):
    return TaskPublisher(CeleryApplication(app), timeout)


def message_of(event, to, _due=None):
    return to_message(event, to, event_id=uuid4(), occurred_at=datetime.now(UTC))


def test_the_publisher_declares_queues_rejects_events_and_recovers_from_an_outage(engine, rabbitmq_url):
    url = make_url(rabbitmq_url)
    with (
        FaultProxy(url.host, url.port) as proxy,
        application(engine, proxy.through(rabbitmq_url)) as app,
        closing(publisher_of(app, timeout=1)) as publisher,
    ):
        task = message_of(*capture_events(app.tasks["describe"].s(1))[1][0])
        event = message_of(Event({}, type="order.placed"), Exchange("", "routed"))
        assert list(map(type, publisher.publish([event, task]))) == [Rejected, Confirmed]
        with app.connection(rabbitmq_url) as connection:
            assert connection.SimpleQueue("routed").get(timeout=10).headers["id"] == task.event_id
        proxy.drop_responses()
        assert list(map(type, publisher.publish([task, task]))) == [Unknown, Unavailable]
        proxy.heal()
        assert publisher.publish([task]) == [Confirmed()]


def test_a_task_whose_queue_was_deleted_is_not_confirmed_until_the_queue_is_declared_again(engine, rabbitmq_url):
    with (
        application(engine, rabbitmq_url) as app,
        closing(publisher_of(app)) as publisher,
        app.connection(rabbitmq_url) as connection,
    ):
        task = message_of(*capture_events(app.tasks["describe"].s(1))[1][0])
        assert publisher.publish([task]) == [Confirmed()]
        connection.default_channel.queue_delete("routed")

        (outcome,) = publisher.publish([task])
        assert isinstance(outcome, Rejected)
        assert (outcome.scope, outcome.cause) == ("route", "unroutable")

        assert publisher.publish([task]) == [Confirmed()]
        assert connection.SimpleQueue("routed").get(timeout=10).headers["id"] == task.event_id


def test_a_task_that_its_exchange_may_delay_gets_no_receipt(engine, rabbitmq_url):
    """The test server has no delayed message plugin. An exchange without bindings gives the same replies."""
    with application(engine, rabbitmq_url) as app, closing(publisher_of(app)) as publisher:

        def publish(headers):
            call = app.tasks["double"].s(1).set(exchange="amq.topic", routing_key="later", headers=headers)
            (outcome,) = publisher.publish([message_of(*capture_events(call)[1][0])])
            return outcome

        assert publish({}).cause == "unroutable"
        assert publish({"x-delay": 0}).cause == "unroutable"
        assert "use countdown instead" in publish({"x-delay": 5000}).reason


def test_a_task_with_x_delay_must_reach_a_queue_if_its_exchange_is_an_ordinary_one(engine, rabbitmq_url):
    with application(engine, rabbitmq_url) as app, closing(publisher_of(app)) as publisher:
        app.conf.task_queues = [kombu.Queue("billing", kombu.Exchange("tasks", "topic"), routing_key="bill.#")]

        def publish(routing_key):
            call = app.tasks["double"].s(1).set(queue="billing", routing_key=routing_key, headers={"x-delay": 5000})
            (outcome,) = publisher.publish([message_of(*capture_events(call)[1][0])])
            return outcome

        assert publish("bill.new") == Confirmed()
        assert publish("misspelled").cause == "unroutable"


def test_the_publisher_reports_a_rejected_password_as_access_denied(engine, rabbitmq_url):
    url = make_url(rabbitmq_url).set(username="nobody", password="wrong").render_as_string(hide_password=False)
    with application(engine, url) as app, closing(publisher_of(app)) as publisher:
        (outcome,) = publisher.publish([message_of(*capture_events(app.tasks["describe"].s(1))[1][0])])
    assert outcome.cause == "access-denied"


def test_the_publisher_names_an_unreachable_broker(app):
    with pytest.raises(errors.BrokerUnavailableError, match=r"127\.0\.0\.1:1"):
        publisher_of(app).open()


def test_a_task_class_that_takes_a_lock_is_refused_before_it_takes_one(app, engine, pillarbox_outbox):
    locks = set()

    class Locking(Task):
        """Works like celery-singleton and celery-once."""

        def apply_async(self, args=None, kwargs=None, **options):
            if args in locks:
                return self.AsyncResult("the-earlier-task")
            locks.add(args)
            return super().apply_async(args, kwargs, **options)

    @app.task(base=Locking, name="reindex", shared=False)
    def reindex(order_id): ...

    with Session(engine) as session, session.begin():
        double = app.tasks["double"].s(1)
        for call in (
            reindex.s(7),
            app.signature("reindex", (7,)),
            group(double, reindex.s(7)),
            chord(group(double, reindex.s(7)), double),
            chord([double, double], reindex.s()),
            group(double, double | reindex.s()),
        ):
            with pytest.raises(errors.ConfigError, match=r"Locking overrides apply_async.*plain task"):
                delay(session, call)
        assert not locks

        Locking.pillarbox_rollback_safe = True
        task_id = delay(session, reindex, 7)
        with pytest.raises(errors.ConfigError, match="without sending"):
            delay(session, reindex, 7)
    assert str(pillarbox_outbox.committed().one().id) == task_id


def test_once_refuses_a_sharded_session(engine):
    choosers = dict.fromkeys(("shard_chooser", "identity_chooser", "execute_chooser"), lambda *_, **__: "first")

    @once("stock", sessionmaker(class_=ShardedSession, shards={"first": engine}, **choosers))
    def reserve(session): ...

    with pytest.raises(errors.InvalidConsumerError, match="cannot choose a shard"):
        reserve()
