"""A backend for ``django.tasks`` that stores each task call in the outbox, and the consumer that runs the calls.

This module is not named ``tasks``, because Celery imports the module with that name from every installed app.
"""

from __future__ import annotations

import os
import socket
import sys
import traceback
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

import django
from django.apps import apps
from django.core.signing import BadSignature, Signer
from django.db import transaction
from django.utils import timezone
from django.utils.module_loading import module_has_submodule

from pillarbox.consumer import Broker, ConsumerSettings, FailurePolicy, Received
from pillarbox.consumer.handling.handlers import UnknownTaskError
from pillarbox.errors import (
    ConfigError,
    DeserializationError,
    EngineMismatchError,
    InvalidConsumerError,
    InvalidEventError,
    MissingDependencyError,
    NoTransactionError,
)
from pillarbox.events.event import Event
from pillarbox.events.types import event_type
from pillarbox.frameworks.django import conf, outbox
from pillarbox.frameworks.django.consumer import Consumer, import_module_attributes
from pillarbox.frameworks.django.transactions import find_atomic_aliases

if TYPE_CHECKING or django.VERSION >= (6, 0):
    from django.tasks import signals, task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.base import Task, TaskContext, TaskError, TaskResult, TaskResultStatus
else:
    try:
        from django_tasks import signals, task_backends
        from django_tasks.backends.base import BaseTaskBackend
        from django_tasks.base import Task, TaskContext, TaskError, TaskResult, TaskResultStatus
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
            that stores the calls and the inbox records. It defaults to the database of Pillarbox's models.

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
            EventError: A consumer could not find the task by its name (PB-010).
            TransactionError: An ``atomic`` block is open, but only on another database (PB-020).
            PillarboxError: For the same reasons as `pillarbox.frameworks.django.outbox.add`.
        """
        self.validate_task(task)
        declared = _find_task(task.module_path)
        if declared is None or declared.func is not task.func:
            raise InvalidEventError(
                f"The name {task.module_path} does not refer to this task, so a consumer could not run it.",
                fix="Declare it at the top level of a module, with @task as the outermost decorator.",
            )
        result = _create_result(task, "", args, kwargs, timezone.now())  # This converts the arguments to JSON data.
        is_moved = (declared.backend, declared.queue_name) != (self.alias, task.queue_name)
        signature = _create_signer(self.alias, task.queue_name).sign(task.module_path) if is_moved else ""
        event = Event(TaskCall(task.module_path, result.args, result.kwargs, signature))
        due, using = task.run_after, self.options.get("DATABASE")
        if due is not None and timezone.is_naive(due):  # Django allows this if USE_TZ is False.
            due = timezone.make_aware(due, timezone.get_default_timezone())
        try:
            with nullcontext() if find_atomic_aliases() else transaction.atomic(conf.resolve_alias(using)):
                queued = outbox.add(
                    event, _name_destination(self.alias, task.queue_name), using=using, available_at=due
                )
        except (NoTransactionError, EngineMismatchError) as error:
            error.fix = 'Use a backend in TASKS whose "OPTIONS": {"DATABASE": …} is the database of your data.'
            raise
        result = replace(result, id=str(queued.id))
        signals.task_enqueued.send(type(self), task_result=result)
        return result


class TaskConsumer(Consumer):
    """A consumer that runs the tasks of one queue. Create it in an app's ``consumers.py``.

    Its name is ``tasks-<queue>``, or ``tasks-<backend>-<queue>`` for a backend other than ``default``. A task runs in
    autocommit mode, as with other backends, and at least once: after a crash it runs again.

    The consumer imports each app's ``tasks.py``, but never a module that a message names. It runs only functions that
    are declared with ``@task`` for its queue and backend, or that the application moved there with ``task.using()``.
    Calls of any other task wait, and then become dead letters. To discard the calls of a task that you have deleted,
    pass its full name to `Consumer.ignore`.

    If the backend is not a `TaskBackend`, or does not have this queue, the consumer refuses to start (PB-041).

    Args:
        queue: The queue's name. Defaults to ``"default"``.
        backend: The key of a `TaskBackend` in the ``TASKS`` setting. Defaults to ``"default"``.
        atomic: Run each task inside ``transaction.atomic()``, together with its inbox record, so that its database
            writes take effect once. Defaults to False.
        broker: The broker to read from. Defaults to ``PILLARBOX["BROKER"]``.
        settings: Concurrency, batching and timeouts. Defaults to ``ConsumerSettings()``.
        failures: How to retry and when to give up. Defaults to ``FailurePolicy()``.
        broker_options: Options for the broker's client.

    Raises:
        SetupError: An app's ``tasks.py`` cannot be imported (PB-051).

    Example:
        In ``shop/consumers.py``:

            emails = TaskConsumer("emails", settings=ConsumerSettings(workers=4))
    """

    def __init__(
        self,
        queue: str = "default",
        *,
        backend: str = "default",
        atomic: bool = False,
        broker: str | Broker | None = None,
        settings: ConsumerSettings | None = None,
        failures: FailurePolicy | None = None,
        broker_options: Mapping[str, Any] | None = None,
    ) -> None:
        task_backend = _find_backend(backend)
        # The name is fixed, because two consumers with different names would each run every task.
        name = _name_destination(backend, queue)
        super().__init__(
            name,
            sources=[name],
            using=task_backend.options.get("DATABASE") if task_backend else None,
            broker=broker,
            settings=settings,
            failures=failures,
            broker_options=broker_options,
        )
        self._queue, self._backend, self._atomic = queue, backend, atomic
        self.on(TaskCall, atomic=atomic)(self._run_task)
        self._runtime.handlers.has_task = lambda name: _find_task(name) is not None
        # Every management command imports consumers.py, also with test settings that choose another backend.
        self._runtime.check_before_start = self._check_backend
        for app in apps.get_app_configs():
            if module_has_submodule(app.module, "tasks"):
                import_module_attributes(f"{app.name}.tasks")

    def _check_backend(self) -> None:
        backend = _find_backend(self._backend)
        if backend is None or (backend.queues and self._queue not in backend.queues):
            raise InvalidConsumerError(
                f"TASKS[{self._backend!r}] is not a Pillarbox backend with the queue {self._queue!r}.",
                fix='Set its "BACKEND" to "pillarbox.frameworks.django.TaskBackend", and list'
                f' {self._queue!r} in its "QUEUES". To run only other consumers, pass their names to the command.',
            )

    def _run_task(self, event: Received[TaskCall]) -> None:
        call = event.payload
        if (declared := _find_task(call.task)) is None:
            raise UnknownTaskError(call.task)
        if (declared.backend, declared.queue_name) != (self._backend, self._queue) and not self._is_signed(call):
            raise DeserializationError(
                f"The task {call.task!r} is declared for the queue {declared.queue_name!r} of the backend "
                f"{declared.backend!r}, so the consumer {self.name!r} does not run it.",
                fix="If you changed the task's queue, enqueue the call again. If it was enqueued with task.using(), "
                "give this process the same SECRET_KEY and replay it. Otherwise, find out who published the message.",
            )
        task = declared.using(priority=0, queue_name=self._queue, backend=self._backend)
        sender, now = type(task.get_backend()), timezone.now()
        result = replace(
            _create_result(task, event.id, call.args, call.kwargs, event.occurred_at),
            status=TaskResultStatus.RUNNING,
            started_at=now,
            last_attempted_at=now,
            # Django counts the attempts by this list. The workers of the earlier attempts are not stored.
            worker_ids=[*[""] * (event.attempt - 1), f"{socket.gethostname()[:50]}:{os.getpid()}"],
        )
        signals.task_started.send(sender, task_result=result)
        context = [TaskContext(task_result=result)] if task.takes_context else []
        try:
            return_value = task.call(*context, *result.args, **result.kwargs)
        except Exception as error:
            failure = TaskError(
                exception_class_path=f"{type(error).__module__}.{type(error).__qualname__}",
                traceback=traceback.format_exc(),
            )
            result = replace(result, status=TaskResultStatus.FAILED, finished_at=timezone.now(), errors=[failure])
            signals.task_finished.send_robust(sender, task_result=result)  # A receiver must not hide the task's error.
            raise
        result = replace(result, status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now())
        object.__setattr__(result, "_return_value", return_value)  # Django's own backends set it in the same way.
        send_finished = partial(signals.task_finished.send_robust, sender, task_result=result)
        if self._atomic:
            transaction.on_commit(send_finished, conf.resolve_alias(self.using))
        else:
            send_finished()

    def _is_signed(self, call: TaskCall) -> bool:
        try:
            return _create_signer(self._backend, self._queue).unsign(call.signature) == call.task
        except BadSignature:
            return False


def _find_backend(alias: str) -> TaskBackend | None:
    backend = task_backends[alias] if alias in task_backends.settings else None
    return backend if isinstance(backend, TaskBackend) else None


def _name_destination(backend: str, queue: str) -> str:
    """SQS and SNS do not allow a dot in a name."""
    return f"tasks-{queue}" if backend == "default" else f"tasks-{backend}-{queue}"


def _create_signer(backend: str, queue: str) -> Signer:
    return Signer(salt=f"pillarbox.task {backend!r} {queue!r}")


def _find_task(path: str) -> Task[..., Any] | None:
    """Return the task with this name, or None.

    The name may come from a message, so this runs no code: it neither imports a module nor calls ``__getattr__``.
    """
    module_name, _, name = path.rpartition(".")
    value: Any = getattr(sys.modules.get(module_name), "__dict__", {}).get(name)
    return value if issubclass(type(value), Task) else None  # isinstance would evaluate lazy objects


def _create_result(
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
