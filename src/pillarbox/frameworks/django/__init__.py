"""The Django app. Events and inbox records are written in the caller's ``transaction.atomic()`` block.

``outbox`` and ``inbox`` are modules, like Django's ``transaction``, so call their functions directly: ``outbox.add()``.
``delay``, ``delay_using`` and ``once`` need Celery. ``TaskBackend`` and ``TaskConsumer`` need ``django.tasks``. These
names are imported on first use. See ``docs/guides/django.md``.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from pillarbox.brokers.registry import importing

with importing("django"):
    from pillarbox.frameworks.django import inbox, outbox
    from pillarbox.frameworks.django.admin_site import register_admin
    from pillarbox.frameworks.django.consumer import Consumer
    from pillarbox.frameworks.django.relays import with_lifespan
    from pillarbox.frameworks.django.testing import captured_events, clear_tables

__all__ = [
    "Consumer",
    "TaskBackend",
    "TaskConsumer",
    "captured_events",
    "clear_tables",
    "delay",
    "delay_using",
    "inbox",
    "once",
    "outbox",
    "register_admin",
    "with_lifespan",
]

if TYPE_CHECKING:
    from pillarbox.frameworks.django.celery import delay, delay_using, once
    from pillarbox.frameworks.django.task_backend import TaskBackend, TaskConsumer
else:

    def __getattr__(name: str) -> object:
        if name in ("TaskBackend", "TaskConsumer"):
            return getattr(import_module("pillarbox.frameworks.django.task_backend"), name)
        if name not in ("delay", "delay_using", "once"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module("pillarbox.frameworks.django.celery"), name)
