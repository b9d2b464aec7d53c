"""A backend for ``django.tasks`` that stores each task call in the outbox.

This module is not named ``tasks``, because Celery imports the module with that name from every installed app.
"""

from __future__ import annotations

import sys
from contextlib import nullcontext
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

import django
from django.core.signing import Signer
from django.db import transaction
from django.utils import timezone

from pillarbox.errors import (
    ConfigError,
    EngineMismatchError,
    InvalidEventError,
    MissingDependencyError,
    NoTransactionError,
)
from pillarbox.events.event import Event
from pillarbox.events.types import event_type
from pillarbox.frameworks.django import conf, outbox
from pillarbox.frameworks.django.transactions import find_atomic_aliases

if TYPE_CHECKING or django.VERSION >= (6, 0):
    from django.tasks import signals
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.base import Task, TaskResult, TaskResultStatus
else:
    try:
        from django_tasks import signals
        from django_tasks.backends.base import BaseTaskBackend
        from django_tasks.base import Task, TaskResult, TaskResultStatus
    except ImportError as error:
        raise MissingDependencyError(
            f"Django {django.__version__} has no django.tasks, and its backport cannot be imported: {error}.",
            fix="Upgrade to Django 6.0, or run `pip install 'django-tasks>=0.12'`.",
        ) from error

P = ParamSpec("P")
R = TypeVar("R")


@event_type("django.task")
@dataclass(frozen=True, slots=True)
class TaskCall:
    """The payload of an enqueued task. ``task`` is the function's module and name, such as ``shop.tasks.reserve``.

    ``signature`` is set if ``task.using()`` chose another queue or backend. It proves that the application did so.
    """

    task: str
    args: list[Any]
    kwargs: dict[str, Any]
    signature: str = ""


class TaskBackend(BaseTaskBackend):
    """A backend for ``django.tasks``. ``task.enqueue()`` stores the call in the current ``atomic`` block.

    A relay publishes the call to ``tasks-<queue name>`` after the commit, and a `TaskConsumer` runs it. If the
    backend's alias is not ``default``, the name is ``tasks-<alias>-<queue name>``. Outside ``atomic``, the call commits
    immediately, as ``save()`` does. The backend supports ``run_after``, queue names and async tasks. It supports
    neither priorities nor ``get_result()``.

    Args:
        alias: The backend's key in the ``TASKS`` setting. Django passes it.
        params: The backend's entry in ``TASKS``. Its only option is ``"OPTIONS": {"DATABASE": alias}``: the database
            that stores the calls and the inbox records. It defaults to the database of Pillarbox's app.

    Raises:
        ConfigError: An option is unknown (PB-001).

    Example:
        In ``settings.py``:

            TASKS = {"default": {"BACKEND": "pillarbox.frameworks.django.TaskBackend"}}
    """

    supports_defer = True
    supports_async_task = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        if unknown := sorted(self.options.keys() - {"DATABASE"}):
            raise ConfigError(f"Unknown OPTIONS in TASKS[{alias!r}]: {unknown}.", fix='The only option is "DATABASE".')

    def enqueue(self, task: Task[P, R], args: Any, kwargs: dict[str, Any]) -> TaskResult[P, R]:
        """Store a task call in the outbox. Django calls this from ``task.enqueue()``.

        Args:
            task: The task, with its queue name and ``run_after``.
            args: The positional arguments, which must be JSON data.
            kwargs: The keyword arguments, which must be JSON data.

        Returns:
            A result with the status ``READY``, which is never updated. Its ``id`` is the event's ID.

        Raises:
            InvalidEventError: A consumer could not find the task by its name (PB-010).
            OutsideAtomicError: An ``atomic`` block is open, but only on another database (PB-020).
            PillarboxError: For the same reasons as `pillarbox.frameworks.django.outbox.add`.
        """
        self.validate_task(task)
        declared = find_task(task.module_path)
        if declared is None or declared.func is not task.func:
            raise InvalidEventError(
                f"The name {task.module_path} does not refer to this task, so a consumer could not run it.",
                fix="Declare it at the top level of a module, with @task as the outermost decorator.",
            )

        # This converts the arguments to JSON data.
        result = create_result(task, result_id="", args=args, kwargs=kwargs, enqueued_at=timezone.now())

        signature = ""
        is_moved = (declared.backend, declared.queue_name) != (self.alias, task.queue_name)
        if is_moved:
            signature = create_signer(self.alias, task.queue_name).sign(task.module_path)
        event = Event(TaskCall(task.module_path, result.args, result.kwargs, signature))

        due = task.run_after
        if due is not None and timezone.is_naive(due):  # Django allows this if USE_TZ is False.
            due = timezone.make_aware(due, timezone.get_default_timezone())

        using = self.options.get("DATABASE")
        destination = name_destination(self.alias, task.queue_name)
        try:
            block = nullcontext() if find_atomic_aliases() else transaction.atomic(conf.resolve_alias(using))
            with block:
                queued = outbox.add(event, destination, using=using, available_at=due)
        except (NoTransactionError, EngineMismatchError) as error:
            error.fix = 'Use a backend in TASKS whose "OPTIONS": {"DATABASE": …} is the database of your data.'
            raise

        result = replace(result, id=queued.id)
        signals.task_enqueued.send(type(self), task_result=result)
        return result


def name_destination(backend: str, queue: str) -> str:
    """Return the name of the topic for a task queue. It uses hyphens, because SQS and SNS do not allow dots."""
    return f"tasks-{queue}" if backend == "default" else f"tasks-{backend}-{queue}"


def create_signer(backend: str, queue: str) -> Signer:
    return Signer(salt=f"pillarbox.task {backend!r} {queue!r}")


def find_task(path: str) -> Task[..., Any] | None:
    """Return the task with this name, or None.

    The name may come from a message, so this runs no code: it neither imports a module nor calls ``__getattr__``.
    """
    module_name, _, name = path.rpartition(".")
    module = sys.modules.get(module_name)
    value: Any = getattr(module, "__dict__", {}).get(name)
    return value if issubclass(type(value), Task) else None  # isinstance would evaluate lazy objects


def create_result(
    task: Task[P, R], result_id: str, args: Any, kwargs: dict[str, Any], enqueued_at: datetime
) -> TaskResult[P, R]:
    return TaskResult(
        task=task,
        id=result_id,
        status=TaskResultStatus.READY,
        enqueued_at=enqueued_at,
        started_at=None,
        finished_at=None,
        last_attempted_at=None,
        args=args,
        kwargs=kwargs,
        backend=task.backend,
        errors=[],
        worker_ids=[],
    )
