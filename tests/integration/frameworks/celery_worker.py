"""A Celery application, for a test and for its worker: ``python -m … DATABASE BROKER BACKEND``."""

import os
import sys
import time

from celery import Celery
from sqlalchemy import Engine, create_engine
from sqlalchemy.orm import sessionmaker

from pillarbox.celery import configure, once
from tests.integration.frameworks.workers import die_once_at, note


def application(engine: Engine, broker: str, backend: str | None = None) -> Celery:
    app = Celery(broker=broker, backend=backend, set_as_current=False, fixups=[])
    app.conf.update(
        task_acks_late=True,
        task_reject_on_worker_lost=True,
        task_routes={"describe": "routed"},
        accept_content=["json", "pickle"],
        worker_lost_wait=0.1,
        worker_enable_remote_control=False,
    )
    configure(app, sessionmaker(engine))

    @app.task(name="double", shared=False)
    @once("maths")
    def double(session, n, die_at=""):
        session.execute(note(n))
        die_once_at(die_at)
        return 2 * n

    @app.task(name="cut", shared=False, max_retries=0)
    @once("maths")
    def cut(session):
        session.execute(note("cut"))
        if os.path.exists("cut"):
            return double.run(8)  # under this task's request, and no duplicate of it
        os.mkdir("cut")
        own = session.connection().exec_driver_sql("SELECT pg_backend_pid()").scalar()
        with engine.connect() as other:  # so that the commit fails
            other.exec_driver_sql(f"SELECT pg_terminate_backend({own}, 5000)")
        return None

    @app.task(name="flaky", bind=True, shared=False)
    @once("maths")
    def flaky(self, session):
        session.execute(note(f"try {self.request.retries}"))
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


if __name__ == "__main__":
    own = create_engine(sys.argv[1])
    with own.connect() as connection:  # stays in the pool, for the forked workers to leave alone
        connection.info["pid"] = os.getpid()
    arguments = "-q worker -c 2 -Q celery,routed --without-mingle --without-gossip --without-heartbeat"
    application(own, *sys.argv[2:]).worker_main(arguments.split())
