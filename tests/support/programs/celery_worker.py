"""A Celery application shared by a test and its worker. Run the worker with ``python -m … DATABASE BROKER BACKEND``."""

import os
import signal
import sys
import time

from celery import Celery
from celery.app.trace import build_tracer
from sqlalchemy import Engine, create_engine
from sqlalchemy.orm import sessionmaker

from pillarbox import separate_transaction
from pillarbox.frameworks.celery import configure, once
from tests.support.frameworks.workers import die_once_at, log_work


def application(engine: Engine, broker: str, backend: str | None = None, *, acks_late: bool = True) -> Celery:
    """Create the application. Only a real worker sets the options that ``@once`` needs, so others use ``acks_late``."""
    app = Celery("shop", broker=broker, backend=backend, set_as_current=False, fixups=[])
    app.conf.update(
        task_acks_late=acks_late,
        task_reject_on_worker_lost=acks_late,
        task_routes={"describe": "routed"},
        accept_content=["json", "pickle"],
        worker_lost_wait=0.1,
        worker_enable_remote_control=False,
    )
    configure(app, sessionmaker(engine))

    @app.task(name="double", shared=False)
    @once("maths")
    def double(session, n, die_at=""):
        session.execute(log_work(n))
        die_once_at(die_at)
        return 2 * n

    @app.task(name="disconnect", shared=False, max_retries=0)
    @once("maths")
    def disconnect(session):
        session.execute(log_work("disconnect"))
        if os.path.exists("disconnect"):
            with separate_transaction():
                return double.run(8)  # a nested call under this task's request must not count as a duplicate
        os.mkdir("disconnect")
        backend_pid = session.connection().exec_driver_sql("SELECT pg_backend_pid()").scalar()
        with engine.connect() as other:  # so that the commit fails
            other.exec_driver_sql(f"SELECT pg_terminate_backend({backend_pid}, 5000)")
        return None

    @app.task(name="crash", shared=False, autoretry_for=(ConnectionError,))
    @once("maths")
    def crash(session, name):
        session.execute(log_work("crash"))
        with open(name, "a") as runs:
            runs.write("x")
        if name == "exit":
            sys.exit(1)
        os.kill(os.getpid(), signal.SIGKILL)

    @app.task(name="flaky", bind=True, shared=False)
    @once("maths")
    def flaky(self, session):
        session.execute(log_work(f"try {self.request.retries}"))
        if self.request.retries < 2:
            return self.retry(countdown=0, throw=self.request.retries == 0)
        return "done"

    @app.task(name="describe", bind=True, shared=False)
    @once("maths")
    def describe(self, value, session):
        return {
            **self.request.delivery_info,
            "value": repr(value),
            "limits": self.request.timelimit,
            "at": time.time(),
            "inherited": session.connection().info.get("pid", os.getpid()) != os.getpid(),
        }

    return app


def run_as_worker(task, *args, **request):
    """Run a task in this process, as a worker runs a message. Its ID defaults to ``t-1``."""
    trace = build_tracer(task.name, task, app=task.app, propagate=True)
    request = {"id": "t-1", "args": args, "kwargs": {}, **request}
    return trace(request["id"], args, request["kwargs"], request).retval


if __name__ == "__main__":
    worker_engine = create_engine(sys.argv[1])
    with (
        worker_engine.connect() as connection
    ):  # this connection stays in the pool, and forked workers must not reuse it
        connection.info["pid"] = os.getpid()
    arguments = "-q worker -c 2 -Q celery,routed --without-mingle --without-gossip --without-heartbeat"
    application(worker_engine, *sys.argv[2:], acks_late=False).worker_main(arguments.split())
