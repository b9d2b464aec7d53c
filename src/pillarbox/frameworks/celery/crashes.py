"""Make a task with ``@once`` survive a crash of its worker, unless the task keeps causing the crash.

No broker counts a task's crashes. So a redelivered task commits a *crash record* to the inbox before it runs, and
deletes it afterwards. A record that is left proves that a run never ended, unless that run still locks the task's own
inbox record: SQS and Redis also redeliver a task that outlasts their visibility timeout.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final
from uuid import NAMESPACE_OID, uuid5

from celery import Task, signals
from sqlalchemy import Connection

from pillarbox.core.inbox.sql.records import delete_records, find_applied, insert_record, insert_records
from pillarbox.errors import TaskCrashLoopError
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

MAX_CRASHES: Final = 5
"""How many redeliveries of a task may crash in a row."""

Begin = Callable[[], AbstractContextManager[Connection]]
"""Opens a transaction in the inbox's database, and commits it when the block ends."""


def mark_as_once(function: Callable[..., Any]) -> None:
    """Mark the function of a task. Celery's wrappers copy the mark, as does any decorator with ``functools.wraps``."""
    vars(function)["pillarbox_once"] = True


@signals.worker_init.connect  # type: ignore[untyped-decorator]
def _acknowledge_late(sender: Any, **_: Any) -> None:
    """Make the broker keep each task with ``@once`` until it has ended. The worker has imported its tasks by now."""
    for task in sender.app.tasks.values():
        if getattr(task.run, "pillarbox_once", False):
            task.acks_late = True
            task.reject_on_worker_lost = True


@contextmanager
def limit_crashes(task: Task, consumer: str, task_id: str, begin: Begin) -> Iterator[None]:
    """Surround a run of the task. Raise TaskCrashLoopError (PB-066) instead if too many runs have never ended."""
    if not _may_be_redelivered(task):
        yield
        return

    record_ids = [str(uuid5(NAMESPACE_OID, f"crash {number} {task_id}")) for number in range(MAX_CRASHES)]
    with begin() as connection:
        existing = find_applied(connection, consumer, record_ids)
        is_duplicate = bool(existing) and _wait_for_other_run(connection, consumer, task_id)
        unused_ids = [record_id for record_id in record_ids if record_id not in existing]
        insert_records(connection, consumer, unused_ids[:1])

    try:
        if not unused_ids and not is_duplicate:
            raise TaskCrashLoopError(f"{task.name} has lost its worker more than {MAX_CRASHES} times in a row.")
        yield
    except (SystemExit, KeyboardInterrupt):  # These end the worker's process too, and the task returns.
        record_ids.clear()
        raise
    finally:
        try:
            with begin() as connection:
                delete_records(connection, consumer, record_ids)
        except Exception as error:  # noqa: BLE001 - this must not replace the task's outcome
            _log.warning("@once(%r) cannot reset the crash count of the task %s: %s", consumer, task_id, error)


def _wait_for_other_run(connection: Connection, consumer: str, task_id: str) -> bool:
    """Wait until no run locks the task's inbox record. Return whether one has committed it."""
    is_new = insert_record(connection, consumer, task_id)
    if is_new:
        delete_records(connection, consumer, [task_id])
    return not is_new


def _may_be_redelivered(task: Task) -> bool:
    """Return False for a first delivery, which needs no crash record. Kombu reports no redeliveries for SQS."""
    request = task.request
    is_from_sqs = "sqs_message" in (request.properties or {}).get("delivery_info", {})
    return is_from_sqs or bool((request.delivery_info or {}).get("redelivered"))
