"""Each way in which a Celery task with ``@once`` can end, in a real prefork worker with django-celery-results.

The tasks are in ``tests/support/programs/celery_endings.py``. One test runs them all, because a worker starts slowly.
"""

from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine, text

from services.waiting import wait_until
from tests.support.frameworks.celery_project import CeleryProject
from tests.support.frameworks.workers import logged_work
from tests.support.paths import ROOT
from tests.support.servers.redis_server import own_redis

SETTINGS = f"""
import sys

sys.path.append({str(ROOT)!r})
INSTALLED_APPS += ["pillarbox.frameworks.django", "django_celery_results"]
CELERY_IMPORTS = ["tests.support.programs.celery_endings"]
CELERY_RESULT_BACKEND = "django-db"
CELERY_TASK_TRACK_STARTED = True
CELERY_TASK_ACKS_LATE = True
CELERY_TASK_REJECT_ON_WORKER_LOST = True
CELERY_WORKER_PREFETCH_MULTIPLIER = 1
"""

COMMITTED = ["ignore 0", "requeue 0", "unraised-retry 1", "resend-and-ignore 1"]
"""The endings whose writes commit, each with the number of retries before that commit."""

ERRORS = {
    "replace": "cannot call replace()",
    "soft-limit": "SoftTimeLimitExceeded",
    "soft-limit-in-query": "SoftTimeLimitExceeded",
    "hard-limit": '"TimeLimitExceeded',
}


@pytest.mark.usefixtures("redis_url")
def test_a_task_commits_its_writes_or_fails_visibly(postgres_url: str, tmp_path: Path) -> None:
    with own_redis() as redis:
        project = CeleryProject(tmp_path, postgres_url, redis.url)
        project.add_settings(f"{SETTINGS}SQLALCHEMY_URL = {postgres_url!r}")
        project.manage("shell", "-c", "from tests.support.programs import celery_endings as e; e.migrate_and_send()")

        def has_ended_all_tasks() -> bool:
            failed = project.count("django_celery_results_taskresult WHERE status = 'FAILURE'")
            committed = project.count("work_log")
            # Each ending runs in two frameworks. Three tasks of one chord fail, and the other chord writes one row.
            return failed >= 2 * len(ERRORS) + 3 and committed >= 2 * len(COMMITTED) + 1

        options = "-q -A mysite worker -c 4 --without-mingle --without-gossip --without-heartbeat"
        with project.running("-m", "celery", *options.split()):
            wait_until(has_ended_all_tasks, 60, interval=0.2)
            wait_until(lambda: not redis.client.exists("celery", "unacked"), 30)  # Duplicates leave no other trace.

    engine = create_engine(postgres_url, poolclass=NullPool)
    with engine.connect() as connection:
        query = text("SELECT task_id, result FROM django_celery_results_taskresult WHERE status = 'FAILURE'")
        failures = dict(connection.execute(query).all())

    committed = [f"{framework}:{ending}" for framework in ("django", "sqlalchemy") for ending in COMMITTED]
    assert logged_work(engine) == sorted([*committed, "end of the chord"])

    assert "has @once and track_started" in failures["tracked-chord"]
    for framework in ("django", "sqlalchemy"):
        for ending, error in ERRORS.items():
            assert error in failures[f"{framework}:{ending}"]
