"""A task with ``@once`` in a real worker, while the database and Celery's broker are both down."""

from pathlib import Path

import pytest
from celery import Celery

from services.waiting import wait_until
from tests.support.frameworks.workers import installed_engine, logged_work, worker
from tests.support.servers.redis_server import own_redis

WORKER = """
import os

from celery import Celery, signals
from sqlalchemy import NullPool, create_engine, event
from sqlalchemy.orm import sessionmaker

from pillarbox.frameworks.celery import configure, once
from tests.support.frameworks.workers import log_work

engine = create_engine(os.environ["DATABASE"], poolclass=NullPool)
app = Celery("shop", broker=os.environ["BROKER"], fixups=[])
app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True, worker_enable_remote_control=False)
configure(app, sessionmaker(engine))

# The worker can send nothing. But it keeps its connection for reading, so a task that it returns arrives again.
app.conf.update(broker_write_url="redis://127.0.0.1:1", broker_transport_options={"max_retries": 0})

@event.listens_for(engine, "do_connect")
def connect_to_closed_port(dialect, record, arguments, options):
    options["port"] = 1 if os.path.exists("outage") else engine.url.port

@signals.task_postrun.connect
def record_attempt(task, **_):
    open(f"{task.name} has ended", "a").close()

@app.task(name="plain")
@once("billing")
def plain(session):
    session.execute(log_work("plain"))

@app.task(name="autoretry", autoretry_for=(Exception,))
@once("billing")
def autoretry(session):
    session.execute(log_work("autoretry"))
"""

TASKS = ["autoretry", "plain"]


@pytest.mark.usefixtures("redis_url")
def test_a_task_that_can_neither_commit_nor_be_sent_again_returns_to_its_broker(
    postgres_url: str, tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(WORKER)
    command = "-m celery -q -A shop worker -c 2 --without-mingle --without-gossip --without-heartbeat"

    with own_redis() as redis, installed_engine(postgres_url) as engine:
        with Celery(broker=redis.url, set_as_current=False, fixups=[]) as app:
            for name in TASKS:
                app.send_task(name)

        (tmp_path / "outage").touch()
        with worker(tmp_path, *command.split(), DATABASE=postgres_url, BROKER=redis.url):
            wait_until(lambda: all((tmp_path / f"{name} has ended").exists() for name in TASKS), 60)
            (tmp_path / "outage").unlink()

            wait_until(lambda: logged_work(engine) == TASKS, 30)
