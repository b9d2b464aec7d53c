"""The Django app. Events and inbox records are written in the caller's ``transaction.atomic()`` block.

``outbox`` and ``inbox`` are modules, like Django's ``transaction``, so call their functions directly: ``outbox.add()``.
``TaskBackend`` and ``TaskConsumer`` need ``django.tasks``, and are imported on first use. The Celery helpers are in
`pillarbox.frameworks.django.celery`. See ``docs/guides/django.md``.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from pillarbox.brokers.registry import importing

with importing("django"):
    from pillarbox.frameworks.django import inbox, outbox
    from pillarbox.frameworks.django.admin_site import register_admin
    from pillarbox.frameworks.django.consumer import Consumer
    from pillarbox.frameworks.django.dead_letters import dead_letters_for
    from pillarbox.frameworks.django.relays import with_lifespan
    from pillarbox.frameworks.django.testing import captured_events, clear_tables

__all__ = [
    "Consumer",
    "TaskBackend",
    "TaskConsumer",
    "captured_events",
    "clear_tables",
    "dead_letters_for",
    "inbox",
    "outbox",
    "register_admin",
    "with_lifespan",
]

if TYPE_CHECKING:
    from pillarbox.frameworks.django.task_backend import TaskBackend, TaskConsumer
else:

    def __getattr__(name: str) -> object:
        if name in ("TaskBackend", "TaskConsumer"):
            return getattr(import_module("pillarbox.frameworks.django.task_backend"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
