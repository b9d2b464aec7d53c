"""A task with ``@once`` that is delivered again, or must be. These tests run Celery's tracer without a worker."""

from contextlib import suppress
from decimal import Decimal
from unittest.mock import patch

import pytest
import redis
from celery.exceptions import Ignore, Retry
from pydantic import BaseModel
from sqlalchemy import create_engine, text
from sqlalchemy.exc import IntegrityError, OperationalError
from sqlalchemy.orm import sessionmaker

from pillarbox import errors
from pillarbox.frameworks.celery import once
from pillarbox.support import faultpoints
from tests.support.frameworks.workers import installed_engine, log_work, logged_work
from tests.support.programs.celery_worker import application, run_as_worker

pytestmark = pytest.mark.filterwarnings("ignore:Exception raised outside body")

UNREACHABLE_DATABASE = sessionmaker(create_engine("postgresql+psycopg://127.0.0.1:1/shop"))


@pytest.fixture
def engine(sqlite_url):
    with installed_engine(sqlite_url) as engine:
        yield engine


@pytest.fixture
def backend(tmp_path):
    return f"db+sqlite:///{tmp_path}/results.db"


@pytest.fixture
def app(engine, backend):
    with application(engine, "memory://", backend) as app:
        take_sent(app)
        yield app


def take_sent(app):
    """Remove the messages from the broker's default queue, and return them."""
    with app.connection_for_read() as broker, broker.SimpleQueue("celery", no_ack=True) as queue:
        return [queue.get_nowait() for _ in range(queue.qsize())]


class WorkerKilled(BaseException):
    pass


def run_until_the_commit(task, *args, **request):
    """Run a task in a worker that is killed after the commit, before Celery has done anything with the result."""

    def kill(point):
        if point == "consumer.after-commit":
            raise WorkerKilled

    with patch.object(faultpoints, "reach", kill), pytest.raises(WorkerKilled):
        run_as_worker(task, *args, **request)


# Results and next tasks

# The parts of a request in which one next task takes the result. Celery stores a chain in reverse order.
FOLLOW_UPS = {
    "chain": lambda task: {"chain": [task.si(9), task.s()]},
    "callback": lambda task: {"callbacks": [task.si(9), task.s(), task.si(9)]},
    "chord": lambda task: {"chord": task.s()},
}


@pytest.mark.parametrize("follow_up", [*FOLLOW_UPS, "caller"])
def test_after_a_crash_the_duplicate_provides_the_first_result(app, engine, follow_up):
    double = app.tasks["double"]
    request = {} if follow_up == "caller" else {"ignore_result": True, **FOLLOW_UPS[follow_up](double)}
    double.ignore_result = True  # This is only the default for a call. The caller can still ask for the result.

    run_until_the_commit(double, 0, **request)

    assert run_as_worker(double, 1, **request) == 0
    assert logged_work(engine) == ["0"]


def test_the_duplicate_provides_a_pydantic_model_as_json(app):
    class Receipt(BaseModel):
        total: Decimal

    @app.task(shared=False)
    @once("stock")
    def bill():
        return Receipt(total=3)

    run_until_the_commit(bill)

    assert run_as_worker(bill) == {"total": "3"}


@pytest.mark.parametrize("backend", [None, "rpc://"])
@pytest.mark.parametrize("follow_up", FOLLOW_UPS)
def test_a_result_or_an_ignore_that_a_crash_would_lose_is_refused(app, engine, follow_up):
    @app.task(shared=False)
    @once("stock")
    def stop(_number, session):
        session.execute(log_work("stopped"))
        raise Ignore

    for task in (app.tasks["double"], stop):
        with pytest.raises(errors.InvalidConsumerError, match="result_backend"):
            run_as_worker(task, 1, **FOLLOW_UPS[follow_up](app.tasks["double"]))

    assert logged_work(engine) == []


@pytest.mark.parametrize("backend", [None])
def test_without_a_result_backend_a_duplicate_continues_a_chain_that_takes_no_result(app, engine):
    double = app.tasks["double"]
    run_until_the_commit(double, 1, chain=[double.s(), double.si(9)])
    run_as_worker(double, 1, chain=[double.s(), double.si(9)])

    assert [message.payload[0] for message in take_sent(app)] == [[9]]
    assert logged_work(engine) == ["1"]


def test_a_duplicate_does_not_send_the_next_task_again(app):
    double = app.tasks["double"]
    for _ in range(2):
        run_as_worker(double, 1, chain=[double.s()])

    assert [message.payload[0] for message in take_sent(app)] == [[2]]


def test_the_duplicate_of_an_ignored_task_sends_no_next_task(app, engine):
    @app.task(shared=False)
    @once("stock")
    def stop(session):
        session.execute(log_work("stopped"))
        raise Ignore

    for _ in range(2):
        run_as_worker(stop, callbacks=[app.tasks["double"].si(9)])

    assert (logged_work(engine), take_sent(app)) == (["stopped"], [])


def test_a_chords_task_may_track_its_start_if_a_duplicate_cannot_be_counted_twice(app, engine):
    double = app.tasks["double"]
    double.track_started = True

    run_until_the_commit(double, 1, chord=double.s())

    assert logged_work(engine) == ["1"]


def test_each_task_id_has_its_own_result(app):
    double = app.tasks["double"]
    run_until_the_commit(double, 1)
    run_until_the_commit(double, 2, id="t-2")

    assert [run_as_worker(double, 0), run_as_worker(double, 0, id="t-2")] == [2, 4]


# Several functions with @once in one task


def make_step(consumer, sessions=None):
    @once(consumer, sessions)
    def step(label, session):
        session.execute(log_work(label))
        if label == "fails":
            raise KeyError
        return label

    return step


def test_each_consumer_in_a_task_runs_once_and_keeps_its_own_result(app, engine):
    results = []

    @app.task(shared=False)
    def place_order():
        results.append([make_step("stock")("reserved"), make_step("billing")("billed")])
        raise WorkerKilled

    for _ in range(2):
        with pytest.raises(WorkerKilled):
            run_as_worker(place_order)

    assert results == [["reserved", "billed"]] * 2
    assert logged_work(engine) == ["billed", "reserved"]


def test_a_function_that_succeeds_after_a_caught_error_is_recorded(app, engine):
    step = make_step("stock")

    @app.task(shared=False)
    def try_twice():
        with suppress(KeyError):
            step("fails")
        step("succeeds")

    run_as_worker(try_twice)
    run_as_worker(app.task(step, shared=False), "duplicate")

    assert logged_work(engine) == ["succeeds"]


def test_a_call_inside_a_function_with_once_is_not_a_duplicate_in_the_next_attempt(app, tmp_path):
    with installed_engine(f"sqlite:///{tmp_path}/other.db") as other:

        @app.task(shared=False)
        @once("stock")
        def outer(label):
            make_step("audit", sessionmaker(other))(label)
            raise KeyError

        for label in ("first", "second"):
            with pytest.raises(KeyError):
                run_as_worker(outer, label)

        assert logged_work(other) == ["first", "second"]


# Retries


def test_an_eager_retry_rolls_back_even_if_it_is_returned(app, engine):
    assert app.tasks["flaky"].apply().get() == "done"
    assert logged_work(engine) == ["try 2"]


def test_a_task_commits_although_it_sends_other_calls_directly(app, engine):
    @app.task(bind=True, shared=False)
    @once("stock")
    def fan_out(self, session):
        session.execute(log_work("sent"))
        self.delay()
        app.send_task("other", task_id=self.request.id)

    run_as_worker(fan_out)

    assert (logged_work(engine), len(take_sent(app))) == (["sent"], 2)


def test_a_task_that_is_sent_again_keeps_its_call_and_its_number_of_retries(app):
    double = app.tasks["double"]

    @app.task(shared=False)
    @once("stock", UNREACHABLE_DATABASE)
    def reserve(order_id, *, count): ...

    with pytest.raises(Retry):
        run_as_worker(reserve, 7, kwargs={"count": 3}, retries=2, chain=[double.si(9)], delivery_info={})

    (message,) = take_sent(app)
    args, kwargs, embedded = message.payload
    assert (message.headers["id"], message.headers["retries"], args, kwargs) == ("t-1", 2, [7], {"count": 3})
    assert [step["args"] for step in embedded["chain"]] == [[9]]


def test_a_task_is_sent_again_although_it_has_caught_the_error_of_an_earlier_function(app):
    @app.task(shared=False)
    def place_order():
        with suppress(KeyError):
            make_step("stock")("fails")
        make_step("billing", UNREACHABLE_DATABASE)("billed")

    with pytest.raises(Retry):
        run_as_worker(place_order, delivery_info={})

    assert len(take_sent(app)) == 1


def test_a_task_is_sent_again_until_the_inbox_has_its_tables(app):
    task = app.task(make_step("stock", sessionmaker(create_engine("sqlite://"))), shared=False)
    with pytest.raises(Retry):
        run_as_worker(task, "label", delivery_info={})

    assert len(take_sent(app)) == 1


@pytest.mark.parametrize("backend", ["redis://127.0.0.1:1"])
@pytest.mark.parametrize(
    "error", [redis.ConnectionError("closed by the server"), errors.DatabaseUnavailableError("full")]
)
def test_a_task_is_rolled_back_and_sent_again_if_its_result_cannot_be_stored(app, engine, error):
    double = app.tasks["double"]
    double.ignore_result = True  # Otherwise, sending the task would need the backend too.

    with patch.object(app.backend, "store_result", side_effect=error), pytest.raises(Retry):
        run_as_worker(double, 1, chain=[double.s()], delivery_info={})

    assert (logged_work(engine), len(take_sent(app))) == ([], 1)


def test_a_task_is_not_sent_again_after_its_own_database_error_or_in_eager_mode(app):
    @app.task(shared=False)
    @once("stock")
    def read_from_another_database():
        UNREACHABLE_DATABASE().connection()

    with pytest.raises(OperationalError):
        run_as_worker(read_from_another_database, delivery_info={})

    eager = app.task(make_step("stock", UNREACHABLE_DATABASE), shared=False)
    with pytest.raises(OperationalError):
        eager.apply(["label"], throw=True)

    assert take_sent(app) == []


def test_a_task_is_not_sent_again_if_its_data_violates_a_deferred_constraint(app, engine):
    with engine.begin() as connection:
        connection.execute(text("PRAGMA foreign_keys = ON"))
        connection.execute(
            text("CREATE TABLE part (id int PRIMARY KEY, whole REFERENCES part DEFERRABLE INITIALLY DEFERRED)")
        )

    @app.task(shared=False)
    @once("stock")
    def add_part(session):
        session.execute(text("INSERT INTO part VALUES (1, 2)"))

    with pytest.raises(IntegrityError):
        run_as_worker(add_part, delivery_info={})

    assert take_sent(app) == []
