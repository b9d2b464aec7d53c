"""Send Celery tasks through the outbox with ``delay``, and deduplicate them with ``@once``."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, overload
from uuid import NAMESPACE_OID, uuid5

from celery import Celery, Signature, Task, current_task, states
from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend
from celery.exceptions import Ignore, Retry
from sqlalchemy.orm import Session, scoped_session

from pillarbox.core.inbox.deduplication import Inbox
from pillarbox.core.inbox.once import Function, OnceHandler, SessionFactory, check_function
from pillarbox.core.outbox.after_commit import after_commit
from pillarbox.core.outbox.outbox import Outbox, OutgoingEvent, run_in_session
from pillarbox.db.application.sessions import AsyncTarget, Target
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.errors import (
    ConfigError,
    DatabaseError,
    InvalidConsumerError,
    InvalidEventError,
    PillarboxWarning,
)
from pillarbox.events.ids import storable_id
from pillarbox.frameworks.celery.callers import is_retry_or_replacement
from pillarbox.frameworks.celery.capture import capture_events, walk_signatures

DATABASE_RETRY_SECONDS: Final = 3
"""The delay before a task is sent again if writing its inbox record or committing its transaction failed."""

_USE_A_PLAIN_TASK: Final = (
    "Send a plain task through the outbox instead, and call this task's delay() from inside that task."
)

_running_once_task_id: ContextVar[str | None] = ContextVar("pillarbox.frameworks.celery.task_id", default=None)
"""The ID of the task that is running under ``@once``. If that task calls another task with ``other.run()``, both have
the same Celery request ID. A call whose request ID equals this value is an inner call, not a duplicate."""

InboxTransaction = Callable[[list[str]], AbstractContextManager[list[str]]]
"""Opens a transaction, records task IDs in the inbox, yields the IDs that are new, and commits when the block ends."""


class _AppConfig(NamedTuple):
    sessions: SessionFactory | None
    outbox: Outbox


def configure(app: Celery, sessions: SessionFactory | None = None, *, outbox: Outbox | None = None) -> None:
    """Set the defaults that ``delay`` and ``@once`` use for a Celery application.

    Args:
        app: The Celery application.
        sessions: The sessionmaker for ``@once``. If this is omitted, each ``@once`` needs its own.
        outbox: The outbox for ``delay``. Defaults to ``Outbox()``.

    Example:
        app = Celery("shop", broker="redis://redis")
        app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
        configure(app, sessionmaker(engine))
    """
    app.pillarbox_config = _AppConfig(sessions, outbox or Outbox())


def _get_config(app: Celery) -> _AppConfig:
    if not hasattr(app, "pillarbox_config"):
        configure(app)

    config: _AppConfig = app.pillarbox_config
    return config


# Sending


@overload
def delay(session: Target, task: Task | Signature, /, *args: Any, **kwargs: Any) -> str: ...
@overload
def delay(session: AsyncTarget, task: Task | Signature, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, str]: ...
def delay(session: Target | AsyncTarget, task: Task | Signature, /, *args: Any, **kwargs: Any) -> Any:
    """Store a task call in the session's transaction. A relay sends the task after the commit.

    The relay sends it through the task's own Celery application, which the setting ``tasks`` must name.
    With ``task_always_eager``, the task runs in this process after the commit instead.

    Args:
        session: The SQLAlchemy session or connection that writes your business data. If it is async, await the call.
        task: A task or a signature. Use a signature for options such as ``countdown``, and for chains, groups
            and chords.
        *args: The task's positional arguments.
        **kwargs: The task's keyword arguments.

    Returns:
        The task's ID.

    Raises:
        InvalidEventError: ``task`` is not a task or a signature (PB-010).
        SerializationError: Celery cannot serialize the arguments (PB-011).
        ConfigError: The task belongs to no Celery application of yours, its class overrides ``apply_async``, or the
            application uses task protocol 1 (PB-001).
        UnsupportedWithDebeziumError: Debezium publishes this outbox (PB-114).
        PillarboxError: The other errors of ``Outbox.add()``.

    Example:
        with Session(engine) as session, session.begin():
            session.add(order)
            delay(session, send_receipt, order.id)
            delay(session, send_survey.s(order.id).set(countdown=3600))
    """
    signature = make_signature(task, args, kwargs)
    outbox = _get_config(signature.app).outbox

    def add_to_outbox(sync_session: Any) -> str:
        if isinstance(sync_session, scoped_session):
            sync_session = sync_session()
        if isinstance(sync_session, Session) and not sync_session.in_transaction():
            sync_session.begin()  # an eager task runs after the commit, so there must be a transaction

        def add(_task_id: str, events: list[OutgoingEvent]) -> None:
            for outgoing in events:
                outbox.add(sync_session, outgoing.event, outgoing.to, available_at=outgoing.available_at)

        return submit(signature, add, on_commit=lambda callback: after_commit(sync_session, callback, fallback="run"))

    return run_in_session(session, "delay()", add_to_outbox)


def make_signature(task: Task | Signature, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Signature:
    """Return a new signature for this call. Raise InvalidEventError (PB-010) if ``task`` is not a task or signature."""
    if isinstance(task, Signature):
        if task.subtask_type and (args or kwargs):
            raise InvalidEventError(
                f"delay() takes a {task.subtask_type} without arguments.", fix="Pass the arguments to its tasks."
            )
        return task.clone(args, kwargs)

    if isinstance(task, Task):
        return task.signature(args, kwargs)

    raise InvalidEventError(
        f"delay() takes a task or a signature, got {type(task).__name__}.",
        fix="Pass the task without calling it, or app.signature('task.name').",
    )


def submit(
    signature: Signature,
    add: Callable[[str, list[OutgoingEvent]], object],
    on_commit: Callable[[Callable[[], object]], object],
) -> str:
    """Store a task call with ``add``, or schedule an eager call with ``on_commit``. Return the task's ID."""
    if is_retry_or_replacement():  # A task class calls delay() from its apply_async().
        return str(signature.apply_async().id)

    for nested in walk_signatures(signature):
        _refuse_fallback_application(nested)
        check_task_class(nested.app.tasks.get(nested.task))

    if signature.app.conf.task_always_eager:
        task_id: str = signature.freeze().id
        for nested in walk_signatures(signature):
            if nested.subtask_type == "chain":
                # If the chain kept its ID, all of its steps would share that ID, and @once would skip the later ones.
                nested.options.pop("task_id", None)

        on_commit(signature.apply_async)
        return task_id

    task_id, events = capture_events(signature)
    if not events and not signature.subtask_type:
        raise ConfigError(
            f"The apply_async() of {signature.task} returned without sending the task, so nothing was stored.",
            fix=_USE_A_PLAIN_TASK,
        )

    if events:
        add(task_id, events)

    return task_id


def _refuse_fallback_application(signature: Signature) -> None:
    """Reject the application that Celery creates if the thread has no current one. It lacks the project's settings."""
    app = signature.app
    is_fallback = app.main == "default" and not app.set_as_current and not app.fixups
    if is_fallback:
        raise ConfigError(
            f"The task {signature.task} is bound to Celery's unconfigured fallback application, not to yours.",
            fix="Import your Celery application before you call delay(), in Django from the project's __init__.py."
            " If other threads use @shared_task, also call app.set_default().",
        )


def check_task_class(task: Task | None) -> None:
    """Reject a task class with its own ``apply_async``, whose side effects a rollback would not undo.

    celery-singleton and celery-once take a lock in ``apply_async``, and only the worker releases it. After a rollback
    the task never runs, so the lock stays and later calls are dropped as duplicates.
    """
    if task is None or getattr(task, "pillarbox_rollback_safe", False):
        return

    owners = (base for base in type(task).__mro__ if "apply_async" in vars(base))
    owner = next(base for base in owners if not base.__module__.startswith("pillarbox."))
    if owner is not Task:
        raise ConfigError(
            f"The task {task.name} cannot be sent in a transaction: {owner.__module__}.{owner.__name__} overrides "
            "apply_async(). If that method takes a lock, the lock survives a rollback and blocks later calls.",
            fix="If the override only changes the call, for example its headers, set pillarbox_rollback_safe = True on"
            f" that class. If it takes a lock: {_USE_A_PLAIN_TASK} In Django, replace a class that only waits for the"
            " commit with OutboxTask.",
        )


# Running


def once(consumer: str, sessions: SessionFactory | None = None) -> Callable[[Function], Function]:
    """Run a task in a transaction, at most once for each task ID. Put this decorator below ``@app.task``.

    A parameter named ``session`` receives the transaction's session. If the task raises an exception, its inbox record
    is rolled back with its writes, so a retry runs normally.

    Args:
        consumer: The name under which task IDs are recorded in the inbox.
        sessions: A sessionmaker. Defaults to the one passed to ``configure()``.

    Returns:
        A decorator for the task's function.

    Raises:
        InvalidHandlerError: The decorated object is not a plain function (PB-040).

    Example:
        @app.task
        @once("billing")
        def create_invoice(order_id: int, session: Session) -> None:
            session.add(Invoice(order_id=order_id))
    """
    inbox = Inbox(consumer)

    def decorate(function: Function) -> Function:
        check_function(function)
        handler = OnceHandler(inbox, function)

        def run(*args: Any, **kwargs: Any) -> Any:
            factory = sessions
            if factory is None and current_task:
                factory = _get_config(current_task.app).sessions

            with handler.open_session(factory) as session:
                return run_once(
                    consumer,
                    transaction=lambda ids: handler.transaction(session, ids),
                    work=lambda: handler.call(session, args, kwargs),
                )

        return handler.wraps(run)

    return decorate


def run_once(consumer: str, transaction: InboxTransaction, work: Callable[[], Any]) -> Any:
    """Run the current task's ``work``. For a duplicate, give Celery the result of the first run instead."""
    task = current_task
    # A direct call, or a call from inside another @once task, has no task ID of its own and is not deduplicated.
    if not task or task.request.called_directly or task.request.id in (None, _running_once_task_id.get()):
        with transaction([]):
            return work()

    if not task.request.is_eager and not (task.acks_late and task.reject_on_worker_lost):
        warnings.warn(
            f"{task.name} will be lost if its worker crashes. Set task_acks_late and task_reject_on_worker_lost.",
            PillarboxWarning,
            stacklevel=1,
        )

    task_errors: list[Exception] = []

    def run_and_record_errors() -> Any:
        token = _running_once_task_id.set(task.request.id)
        try:
            return work()
        except Exception as error:
            task_errors.append(error)
            raise
        finally:
            _running_once_task_id.reset(token)

    try:
        return _run_unless_duplicate(task, consumer, transaction, run_and_record_errors)
    except Exception as error:
        if error in task_errors or task.request.is_eager or not _is_transient(task, error):
            raise

        # The inbox insert or the commit failed, outside the task's code. Celery would discard the failed task, so
        # send it again, without counting a retry.
        task.signature_from_request(countdown=DATABASE_RETRY_SECONDS, retries=task.request.retries).apply_async()
        raise Retry(exc=error, when=DATABASE_RETRY_SECONDS) from error


def _is_transient(task: Task, error: Exception) -> bool:
    backend_errors = getattr(task.backend, "connection_errors", ())
    if isinstance(error, (DatabaseError, *backend_errors)):
        return True

    causes = (error, error.__cause__)
    return any(cause is not None and classify_error(cause) is not ErrorKind.UNKNOWN for cause in causes)


def _run_unless_duplicate(task: Task, consumer: str, transaction: InboxTransaction, work: Callable[[], Any]) -> Any:
    task_id = storable_id(str(task.request.id))
    # The result backend keeps a second copy of the task's result under this ID. See `_back_up_result`.
    backup_id = str(uuid5(NAMESPACE_OID, f"{consumer} {task_id}"))

    with transaction([task_id]) as new_ids:
        if new_ids:
            result = work()
            if isinstance(result, Retry):  # The task returned self.retry(throw=False). Raise it to roll back.
                raise result

            _back_up_result(task, backup_id, result)
            return result

    # The inbox already contained the task ID, so this call is a duplicate.
    if not _backend_stores_results(task):
        return None

    if task.backend.get_state(task.request.id) == states.SUCCESS:
        # Celery stores SUCCESS only after it has sent the task's callbacks and the next task of its chain.
        # Ignore prevents Celery from sending them again.
        raise Ignore

    return task.backend.get_result(backup_id)


def _back_up_result(task: Task, backup_id: str, result: Any) -> None:
    """Store the result before the commit.

    The worker may crash after the commit, before Celery gives the result to the next task. The task is then delivered
    again as a duplicate and does not run, so it returns this stored result.
    """
    request = task.request
    if result is None or request.is_eager:
        return

    next_in_chain = (request.chain or ())[-1:]  # Celery stores the rest of a chain in reverse order.
    callbacks = request.callbacks or ()
    follow_ups = [*next_in_chain, *callbacks, request.chord]
    next_task_needs_result = any(follow_up and not follow_up.get("immutable") for follow_up in follow_ups)

    if _backend_stores_results(task):
        if next_task_needs_result or not request.ignore_result:
            data = result.model_dump(mode="json") if hasattr(result, "model_dump") else result  # A Pydantic model.
            task.backend.store_result(backup_id, data, states.SUCCESS)
    elif next_task_needs_result:
        raise InvalidConsumerError(
            f"{task.name} passes its result to another task, but the result would be lost in a crash.",
            fix="Set a result_backend other than rpc://, or use .si() so that the next task ignores the result.",
        )


def _backend_stores_results(task: Task) -> bool:
    return not task.request.is_eager and not isinstance(task.backend, (DisabledBackend, RPCBackend))
