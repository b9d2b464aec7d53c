"""``@once``: a task's writes and the mark of its id commit together."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any, Final
from uuid import NAMESPACE_OID, uuid5

from celery import Task, current_app, current_task, states
from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend
from celery.exceptions import Ignore, Retry

from pillarbox.celery.sending import setup_of
from pillarbox.consumer.once import Function, OnceHandler, Sessions, check_function
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.errors import DatabaseUnavailableError, InvalidConsumerError, PillarboxWarning
from pillarbox.events.ids import storable_id
from pillarbox.inbox.inbox import Inbox

AGAIN_IN: Final = 3
"""Seconds after which a task comes again whose mark or commit the database did not take."""

_running: ContextVar[str | None] = ContextVar("pillarbox.celery.running", default=None)
"""The id that is marked: what its task calls by ``other.run()`` sees the same request, and is no duplicate."""

Transaction = Callable[[list[str]], AbstractContextManager[list[str]]]
"""Marks ids and gives those that are new; commits at its end."""


def once(consumer: str, sessions: Sessions | None = None) -> Callable[[Function], Function]:
    """Below ``@app.task``: run it in a transaction, once for each task id. A parameter ``session`` is given that one.

    Whatever it raises rolls back, the mark too: a retry runs. ``sessions`` defaults to that of :func:`.configure`.
    """
    inbox = Inbox(consumer)

    def decorate(function: Function) -> Function:
        check_function(function)
        handler = OnceHandler(inbox, function)

        def run(*args: Any, **kwargs: Any) -> Any:
            app = current_task.app if current_task else current_app
            with handler.open(sessions or setup_of(app).sessions) as session:
                return run_once(
                    consumer, lambda ids: handler.transaction(session, ids), lambda: handler.call(session, args, kwargs)
                )

        return handler.dress(run)

    return decorate


def run_once(consumer: str, transaction: Transaction, work: Callable[[], Any]) -> Any:
    """Do the work of the current task unless its id is marked; answer Celery as the first run did."""
    task = current_task
    if not task or task.request.called_directly or task.request.id in (None, _running.get()):
        with transaction([]):
            return work()
    if not (task.request.is_eager or (task.acks_late and task.reject_on_worker_lost)):
        warnings.warn(
            f"{task.name} is lost if its worker dies: set task_acks_late and task_reject_on_worker_lost.",
            PillarboxWarning,
            stacklevel=1,
        )
    own: list[Exception] = []

    def watched() -> Any:
        token = _running.set(task.request.id)
        try:
            return work()
        except Exception as error:
            own.append(error)
            raise
        finally:
            _running.reset(token)

    try:
        return _unless_marked(task, consumer, transaction, watched)
    except Exception as error:
        if error in own or task.request.is_eager or not _may_pass(task, error):
            raise
        # Mark and commit are outside the task's own try, and Celery forgets a task that fails. No retry is used up.
        task.signature_from_request(countdown=AGAIN_IN, retries=task.request.retries).apply_async()
        raise Retry(exc=error, when=AGAIN_IN) from error


def _may_pass(task: Task, error: Exception) -> bool:
    if isinstance(error, (DatabaseUnavailableError, *getattr(task.backend, "connection_errors", ()))):
        return True
    return any(one is not None and classify_error(one) is not ErrorKind.UNKNOWN for one in (error, error.__cause__))


def _unless_marked(task: Task, consumer: str, transaction: Transaction, work: Callable[[], Any]) -> Any:
    task_id = storable_id(str(task.request.id))
    copy_id = str(uuid5(NAMESPACE_OID, f"{consumer} {task_id}"))
    with transaction([task_id]) as new:
        if new:
            result = work()
            if isinstance(result, Retry):  # retry(throw=False)
                raise result
            _keep(task, copy_id, result)
            return result
    if not _keeps_results(task):
        return None
    if task.backend.get_state(task.request.id) == states.SUCCESS:
        raise Ignore  # Celery stores that after it has sent what follows: nothing is left to do
    return task.backend.get_result(copy_id)


def _keep(task: Task, copy_id: str, result: Any) -> None:
    """Before the commit: a worker that dies right after it has passed the result to nobody."""
    request = task.request
    if result is None or request.is_eager:
        return
    following = [*(request.chain or ())[-1:], *(request.callbacks or ()), request.chord]
    passed_on = any(one and not one.get("immutable") for one in following)
    if _keeps_results(task):
        if passed_on or not request.ignore_result:
            plain = result.model_dump(mode="json") if hasattr(result, "model_dump") else result  # pydantic=True
            task.backend.store_result(copy_id, plain, states.SUCCESS)
    elif passed_on:
        raise InvalidConsumerError(
            f"{task.name} passes its result to another task, and after a crash nothing would remember it.",
            fix="Set a result_backend other than rpc://, or let the next task do without the result: .si().",
        )


def _keeps_results(task: Task) -> bool:
    return not task.request.is_eager and not isinstance(task.backend, (DisabledBackend, RPCBackend))
