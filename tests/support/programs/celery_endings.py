"""Tasks for a `CeleryProject` that end in each of Celery's ways, with Django's ``@once`` and with SQLAlchemy's."""

import time
from contextlib import closing
from datetime import UTC, datetime
from uuid import uuid4

from celery import chord, current_app, shared_task
from celery.exceptions import Ignore, Reject
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

from pillarbox.brokers.tasks.celery import CeleryApplication
from pillarbox.brokers.tasks.publisher import TaskPublisher
from pillarbox.events.event import to_message
from pillarbox.frameworks import celery as with_sqlalchemy
from pillarbox.frameworks.celery.capture import capture_events
from pillarbox.frameworks.django import celery as with_django
from tests.support.frameworks.workers import first_time


def execute_in_django(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


def write_and_end(task, execute, ending):
    """Write a row with the task's ID and its number of retries, and then end in the given way."""
    task_id = task.request.id
    execute(f"INSERT INTO work_log VALUES ('{task_id} {task.request.retries}')")

    if ending == "replace":
        return task.replace(note.si(f"replacement of {task_id}"))
    if ending == "ignore":
        raise Ignore
    if ending == "reject":
        raise Reject(requeue=False)
    if ending == "requeue" and first_time(task_id):
        raise Reject(requeue=True)
    if ending == "unraised-retry" and not task.request.retries:
        task.retry(countdown=0, throw=False)
    if ending == "resend-and-ignore" and not task.request.retries:
        task.signature_from_request(retries=1).apply_async()
        raise Ignore
    if ending == "soft-limit-in-query":
        execute("SELECT pg_sleep(20)")
    if ending in ("soft-limit", "hard-limit"):
        time.sleep(60)
    return None


@shared_task(bind=True)
@with_django.once("endings")
def in_django(self, ending):
    return write_and_end(self, execute_in_django, ending)


@shared_task(bind=True)
@with_sqlalchemy.once("endings", sessionmaker(create_engine(settings.SQLALCHEMY_URL)))
def in_sqlalchemy(self, ending, session):
    return write_and_end(self, lambda sql: session.execute(text(sql)), ending)


@shared_task
def note(label):
    execute_in_django(f"INSERT INTO work_log VALUES ('{label}')")


@shared_task(track_started=False)
@with_django.once("endings")
def part(seconds):
    transaction.on_commit(lambda: time.sleep(seconds))  # A duplicate arrives before Celery has stored SUCCESS.
    return 1


@shared_task
@with_django.once("endings")
def tracked_part():
    execute_in_django("INSERT INTO work_log VALUES ('tracked part')")


def migrate_and_send():
    call_command("migrate", verbosity=0)
    execute_in_django("CREATE TABLE work_log (label text)")

    # If both runs of the first part were counted, the chord's counter would reach zero before the slow part ends.
    parts = chord([part.si(0.5), part.si(3)], note.si("end of the chord"))
    tracked_parts = chord([tracked_part.si(), tracked_part.si()], note.si("").set(task_id="tracked-chord"))
    send(parts, repeat_first=True)
    send(tracked_parts)

    for name, task in (("django", in_django), ("sqlalchemy", in_sqlalchemy)):
        ignored = task.si("ignore").set(task_id=f"{name}:ignore") | note.si(f"after {name}:ignore")
        send(ignored, repeat_first=True)

        for ending in ("replace", "reject", "requeue", "unraised-retry", "resend-and-ignore"):
            send(task.si(ending).set(task_id=f"{name}:{ending}"))
        for ending in ("soft-limit", "soft-limit-in-query"):
            send(task.si(ending).set(task_id=f"{name}:{ending}", soft_time_limit=1))
        send(task.si("hard-limit").set(task_id=f"{name}:hard-limit", time_limit=1))


def send(signature, *, repeat_first=False):
    """Send a call's messages as a relay does. A relay that crashes sends some of them twice."""
    _, events = capture_events(signature)
    if repeat_first:
        events.insert(0, events[0])

    with closing(TaskPublisher(CeleryApplication(current_app), timeout=30)) as publisher:
        for event, to, _ in events:
            message = to_message(event, to, event_id=uuid4(), occurred_at=datetime.now(UTC))
            publisher.publish([message])
