"""A task with `@once` returns after a crash without any of Celery's options, but not forever."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery.exceptions import Reject
from sqlalchemy import func, select

from pillarbox.db.schema import inbox_event
from pillarbox.effects import Effects
from pillarbox.errors import DuplicateStepError
from pillarbox.frameworks.celery import once
from pillarbox.frameworks.celery.crashes import MAX_CRASHES
from services.waiting import wait_until
from tests.support.deadlines import FOREVER
from tests.support.frameworks.workers import installed_engine, logged_work, worker
from tests.support.programs.celery_worker import application, run_as_worker


def count_records(engine):
    with engine.connect() as connection:
        return connection.scalar(select(func.count()).select_from(inbox_event))


@pytest.mark.parametrize("way", ["kill", pytest.param("exit", marks=pytest.mark.long)])
def test_a_task_that_always_kills_its_worker_fails_and_another_survives_a_crash(
    postgres_url, rabbitmq_url, tmp_path, way
):
    backend = f"db+{postgres_url}"
    with installed_engine(postgres_url) as engine, application(engine, rabbitmq_url, backend) as app:
        survivor = app.tasks["double"].delay(3, die_at="consumer.after-handler")
        poison = app.tasks["crash"].delay(way)
        with worker(tmp_path, "-m", "tests.support.programs.celery_worker", postgres_url, rabbitmq_url, backend):
            wait_until(lambda: survivor.ready() and poison.ready(), 180, interval=0.2)

        assert (survivor.result, logged_work(engine)) == (6, ["3"])
        assert "PB-066" in str(poison.result)
        assert len((tmp_path / way).read_text()) == 1 + MAX_CRASHES
        assert count_records(engine) == 1


def test_redeliveries_without_a_crash_do_not_count(sqlite_url):
    with installed_engine(sqlite_url) as engine, application(engine, "amqp://127.0.0.1:1") as app:
        runs = []

        @app.task(shared=False)
        @once("stock")
        def reserve():
            runs.append(1)
            if len(runs) < 2 * MAX_CRASHES:
                raise Reject(requeue=True)

        for _ in range(2 * MAX_CRASHES + 1):
            run_as_worker(reserve, delivery_info={"redelivered": True})

        assert (len(runs), count_records(engine)) == (2 * MAX_CRASHES, 1)


@pytest.mark.parametrize("fails_once", [False, True])
def test_redeliveries_of_a_task_that_still_runs_do_not_count(postgres_url, fails_once):
    with installed_engine(postgres_url) as engine, application(engine, "amqp://127.0.0.1:1") as app:
        runs, may_finish = [], threading.Event()

        @app.task(shared=False)
        @once("reports")
        def build_report():
            runs.append(1)
            may_finish.wait(FOREVER)
            if fails_once and len(runs) == 1:
                raise Reject(requeue=True)

        def count_waiting():
            with engine.connect() as connection:
                sql = "SELECT COUNT(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type"
                return connection.exec_driver_sql(f"{sql} = 'Lock'").scalar()

        deliveries = []
        with ThreadPoolExecutor(MAX_CRASHES + 2) as workers:
            try:
                for number in range(MAX_CRASHES + 2):
                    deliveries.append(workers.submit(run_as_worker, build_report, delivery_info={"redelivered": True}))
                    wait_until(lambda number=number: runs and count_waiting() == number, 20)
            finally:
                may_finish.set()

        for delivery in deliveries:
            delivery.result()
        assert (len(runs), count_records(engine)) == (1 + fails_once, 1)


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_a_task_cannot_use_a_step_name_twice(postgres_url):
    with installed_engine(postgres_url) as engine, application(engine, "amqp://127.0.0.1:1") as app:
        effects = Effects("mail", engine)

        @app.task(shared=False)
        @once("mail")
        def notify():
            for _ in range(2):
                effects.call("order-1", "send", str)

        with pytest.raises(DuplicateStepError):
            run_as_worker(notify)
