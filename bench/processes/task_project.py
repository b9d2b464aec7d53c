"""A Django project with one Celery task, which it stores with Pillarbox or with django-celery-outbox.

With ``is_relay``, the process runs that library's relay. Otherwise it answers the requests ``fill`` and ``time``.
"""

from __future__ import annotations

import importlib
import os
import sys
import time
from typing import Any
from urllib.parse import urlsplit

import django
from celery import Celery
from django.conf import settings
from django.core.management import call_command
from django.db import transaction

from bench.processes.child import ChildConfig, parent_requests, reply

PEER_OPTIONS = ("--publish-concurrency", "4", "--batch-size", "1000", "--idle-time", "0.1")
TASKS_PER_TRANSACTION = 500


def main(config: ChildConfig) -> None:
    app = _create_project(config)
    task = app.task(name="bill", shared=False)(_bill)
    reply("ready")

    if config["is_relay"]:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # The peer writes its log there.
        ours = ("pillarbox", "relay", "--log-level", "error")
        call_command(*(("celery_outbox_relay", *PEER_OPTIONS) if config["is_peer"] else ours))
        return

    with app.connection_for_read() as connection:
        for request in parent_requests():
            if "fill" in request:
                _fill(task, request["fill"])
                reply("filled")
            else:
                reply(_time_one_task(task, connection, config["queue"]))


def _create_project(config: ChildConfig) -> Celery:
    url = urlsplit(config["database"])
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": url.path[1:],
        "USER": url.username,
        "PASSWORD": url.password or "",
        "HOST": url.hostname,
        "PORT": url.port,
        "CONN_MAX_AGE": 600,  # Otherwise the peer's relay connects again for each batch.
    }

    if config["is_peer"]:
        app = importlib.import_module("django_celery_outbox").OutboxCelery("bench")
        own = {"INSTALLED_APPS": ["django_celery_outbox"], "CELERY_OUTBOX_APP": f"{__name__}.app"}
    else:
        app = Celery("bench", task_cls="pillarbox.frameworks.django.celery:OutboxTask")
        own = {"INSTALLED_APPS": ["pillarbox.frameworks.django"], "PILLARBOX": {"TASKS": [f"{__name__}:app"]}}

    globals()["app"] = app
    app.conf.update(
        broker_url=config["broker"],
        broker_transport_options={"confirm_publish": True},
        task_default_queue=config["queue"],
    )
    settings.configure(DATABASES={"default": database}, USE_TZ=True, MONITORING_METRICS_ENABLED=False, **own)
    django.setup()
    return app


def _bill(order_id: int) -> None:
    """No worker runs this task."""


def _fill(task: Any, count: int) -> None:
    """Create the library's tables, and store a backlog."""
    call_command("migrate", verbosity=0, skip_checks=True)
    for first in range(0, count, TASKS_PER_TRANSACTION):
        with transaction.atomic():
            for order_id in range(first, min(first + TASKS_PER_TRANSACTION, count)):
                task.delay(order_id)


def _time_one_task(task: Any, connection: Any, queue: str) -> float:
    """Return the milliseconds from a task's commit until a consumer has received it."""
    received: list[Any] = []
    with connection.Consumer(task.app.amqp.queues[queue], on_message=received.append, no_ack=True):
        with transaction.atomic():
            task.delay(0)

        committed_at = time.perf_counter()
        while not received:
            connection.drain_events(timeout=60)
        return (time.perf_counter() - committed_at) * 1000
