"""``delay``: a task into the caller's transaction."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Final, NamedTuple, overload

from celery import Celery, Signature, Task
from sqlalchemy.orm import Session, scoped_session

from pillarbox.celery.recording import parts_of, record
from pillarbox.consumer.once import Sessions
from pillarbox.db.sessions import AsyncTarget, Target
from pillarbox.errors import ConfigError, InvalidEventError
from pillarbox.outbox import Outbox
from pillarbox.outbox.after_commit import after_commit
from pillarbox.outbox.outbox import OutgoingEvent, run_in_session

_USE_A_PLAIN_TASK: Final = "Send a plain task through the outbox, and let it call this task's delay() in the worker."


class Setup(NamedTuple):
    """What :func:`configure` has noted on an application."""

    sessions: Sessions | None
    outbox: Outbox


def configure(app: Celery, sessions: Sessions | None = None, *, outbox: Outbox | None = None) -> None:
    """Say which sessions ``@once`` uses where it is given none, and which outbox ``delay`` (default: ``Outbox()``)."""
    app.pillarbox_setup = Setup(sessions, outbox or Outbox())


def setup_of(app: Celery) -> Setup:
    """What was configured, or the defaults."""
    if not hasattr(app, "pillarbox_setup"):
        configure(app)
    found: Setup = app.pillarbox_setup
    return found


@overload
def delay(session: Target, task: Task | Signature, /, *args: Any, **kwargs: Any) -> str: ...
@overload
def delay(session: AsyncTarget, task: Task | Signature, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, str]: ...
def delay(session: Target | AsyncTarget, task: Task | Signature, /, *args: Any, **kwargs: Any) -> Any:
    """``task.delay(*args, **kwargs)`` in the transaction of ``session``; returns the task's id. Async: await it.

    Options go into a signature: ``delay(session, send_mail.s(7).set(countdown=60))``. Chains, groups and chords are
    signatures, too. With ``task_always_eager`` the task runs after the commit. Raises like :meth:`.Outbox.add`.
    """
    call = call_of(task, args, kwargs)
    outbox = setup_of(call.app).outbox

    def write(sync: Any) -> str:
        if isinstance(sync, scoped_session):
            sync = sync()
        if isinstance(sync, Session) and not sync.in_transaction():
            sync.begin()  # for an eager task to wait for
        return submit(
            call,
            lambda one: outbox.add(sync, one.event, one.to, available_at=one.available_at),
            lambda run: after_commit(sync, run, fallback="run"),
        )

    return run_in_session(session, "delay()", write)


def call_of(task: Task | Signature, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Signature:
    """A signature of its own for this call. Raises InvalidEventError (PB-010) for what is no task."""
    if isinstance(task, Signature):
        if task.subtask_type and (args or kwargs):
            raise InvalidEventError(
                f"delay() takes a {task.subtask_type} without arguments.", fix="Give them to its tasks."
            )
        return task.clone(args, kwargs)
    if isinstance(task, Task):
        return task.signature(args, kwargs)
    raise InvalidEventError(
        f"delay() takes a task or a signature, got {type(task).__name__}.",
        fix="Pass the task without calling it, or app.signature('its.name').",
    )


def submit(
    call: Signature, add: Callable[[OutgoingEvent], object], on_commit: Callable[[Callable[[], object]], object]
) -> str:
    """Put the call into a transaction that has these two verbs; returns its id."""
    for part in parts_of(call):
        _check_task_class(part)
    if call.app.conf.task_always_eager:
        task_id: str = call.freeze().id
        for part in parts_of(call):
            if part.subtask_type == "chain":
                part.options.pop("task_id", None)  # else all its steps run under that id, and look like duplicates
        on_commit(call.apply_async)
        return task_id
    task_id, outgoing = record(call)
    if not outgoing and not call.subtask_type:
        raise ConfigError(
            f"The apply_async() of {call.task} returned without sending the task, so nothing was stored.",
            fix=_USE_A_PLAIN_TASK,
        )
    for one in outgoing:
        add(one)
    return task_id


def _check_task_class(call: Signature) -> None:
    """Refuse a task class with its own ``apply_async``, whose side effects a rollback would not undo.

    celery-singleton and celery-once take a lock there, which only the worker releases. After a rollback the task never
    runs, so the lock stays and later calls are dropped as duplicates.
    """
    task = call.app.tasks.get(call.task)
    if task is None or getattr(task, "pillarbox_rollback_safe", False):
        return
    owner = next(base for base in type(task).__mro__ if "apply_async" in vars(base))
    if owner is not Task:
        raise ConfigError(
            f"The task {call.task} cannot be sent in a transaction: {owner.__module__}.{owner.__name__} overrides "
            "apply_async(). If that method takes a lock, the lock survives a rollback and blocks later calls.",
            fix=f"{_USE_A_PLAIN_TASK} If the override has no side effects, set pillarbox_rollback_safe=True.",
        )
