"""Tell the application's task calls from those that Celery makes itself. Both reach the same ``apply_async``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from celery import Celery, signals

_NESTING: Final = "replaced_task_nesting"
"""The option that counts how often a task has been replaced. Celery sets it on a retry too."""


def is_retry_or_replacement(app: Celery, options: Mapping[str, Any]) -> bool:
    """Return True if a call has the options that ``Task.retry`` or ``Task.replace`` gives it.

    Both then raise an exception, which would roll back a stored call together with the task's transaction. They are
    the only calls that Celery makes inside a transaction of the application.
    """
    if _NESTING not in options:  # The application may pass `retries` and `task_id` by itself.
        return False

    # Each of the two increases one counter. A call that only copies the running task's options does not.
    running = app.current_worker_task
    for counter in ("retries", _NESTING):
        current = getattr(running.request, counter) if running else 0
        if (options.get(counter) or 0) > (current or 0):
            return True

    return False


def waits_for_replacement(app: Celery, task_name: str, arguments: Sequence[Any]) -> bool:
    """Return True for the call that polls the results of a group with which a task has replaced itself.

    That call has none of the replacement's options. But it gets the signature to send afterwards, which has them.
    ``arguments`` are the positional arguments of ``apply_async``.
    """
    if task_name != "celery.chord_unlock" or not arguments:
        return False

    _group_id, body = arguments[0]
    return is_retry_or_replacement(app, body["options"])


def is_worker_or_beat(app: Celery) -> bool:
    """Return True in the process of a worker or of beat."""
    if getattr(app, "pillarbox_runs_worker_or_beat", False):
        return True

    # The mark is missing in a process that was spawned instead of forked, and on a worker's other applications.
    running = app.current_worker_task
    return running is not None and not running.request.is_eager


@signals.worker_init.connect  # type: ignore[untyped-decorator]
@signals.beat_init.connect  # type: ignore[untyped-decorator]
def _mark_application(sender: Any, **_: Any) -> None:
    sender.app.pillarbox_runs_worker_or_beat = True
