"""Tell the application's task calls from those that Celery makes itself.

Both reach the same ``apply_async``, and Celery does not mark its own. Only the call stack shows who is calling.
"""

from __future__ import annotations

from typing import Any

from celery import Celery, Task, current_task, signals

from pillarbox.support.introspection import is_called_from


def is_retry_or_replacement() -> bool:
    """Return True if ``Task.retry`` or ``Task.replace`` is sending the call.

    Both then raise an exception, which would roll back a stored call together with the task's transaction. They are
    the only calls that Celery makes inside a transaction of the application.
    """
    return is_called_from(Task.retry, Task.replace)


def is_outside_task_function(app: Celery) -> bool:
    """Return True in a worker or in beat, unless the function of one of the application's tasks is running.

    This covers a chain's later steps, callbacks, errbacks and a chord's body, whichever result backend sends them.
    """
    if not current_task:
        return bool(getattr(app, "pillarbox_runs_worker_or_beat", False))

    is_builtin = current_task.name.startswith("celery.")  # For example, celery.chord_unlock sends a chord's body.
    return is_builtin or not is_called_from(current_task.run)


@signals.worker_init.connect  # type: ignore[untyped-decorator]
@signals.beat_init.connect  # type: ignore[untyped-decorator]
def _mark_application(sender: Any, **_: Any) -> None:
    sender.app.pillarbox_runs_worker_or_beat = True
