"""Celery in Django: ``delay`` and ``@once`` of :mod:`pillarbox.celery`, on ``transaction.atomic()``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any

from django.db import connections, transaction

from pillarbox import faultpoints
from pillarbox.celery.running import run_once
from pillarbox.celery.sending import call_of, submit
from pillarbox.consumer.once import Function, check_function
from pillarbox.django import conf, inbox, outbox
from pillarbox.django.transactions import in_atomic
from pillarbox.errors import HandlerEndedTransactionError
from pillarbox.inbox.inbox import Inbox
from pillarbox.signatures import signature_of


def delay(task: Any, /, *args: Any, **kwargs: Any) -> str:
    """``task.delay(*args, **kwargs)`` in the open ``atomic`` block; returns the task's id.

    ``task`` may be a signature with options, or a chain. Raises like :func:`.outbox.add`, also for eager tasks.
    """
    return delay_using(None, task, *args, **kwargs)


def delay_using(using: conf.Using, task: Any, /, *args: Any, **kwargs: Any) -> str:
    """The same on another database. It is no keyword of ``delay``, since those are all the task's."""
    django = in_atomic(using, "delay()")
    return submit(
        call_of(task, args, kwargs),
        lambda one: outbox.add(one.event, one.to, using=django.alias, available_at=one.available_at),
        django.on_commit,
    )


def once(consumer: str, *, using: conf.Using = None) -> Callable[[Function], Function]:
    """Below ``@shared_task``: run it in ``atomic``, once for each task id. Whatever it raises rolls back."""
    Inbox(consumer)  # refuses a bad name now

    def decorate(function: Function) -> Function:
        check_function(function)

        @wraps(function)
        def run(*args: Any, **kwargs: Any) -> Any:
            marked = partial(_marked, consumer, conf.resolve_alias(using))
            return run_once(consumer, marked, lambda: function(*args, **kwargs))

        run.__dict__["__signature__"] = signature_of(function)  # Celery checks a call's arguments by it
        return run

    return decorate


@contextmanager
def _marked(consumer: str, alias: str, ids: list[str]) -> Iterator[list[str]]:
    with transaction.atomic(alias):
        new = [one for one in ids if inbox.once(consumer, one, using=alias)]
        yield new
        # After an error that the task swallowed, Django or the database may roll back without a word.
        if connections[alias].needs_rollback or any(inbox.once(consumer, one, using=alias) for one in new):
            raise HandlerEndedTransactionError(
                "The task returned, but its transaction was broken or closed.",
                fix="Catch database errors around an inner transaction.atomic(), and leave the connection open.",
            )
        faultpoints.reach("consumer.after-handler")
    faultpoints.reach("consumer.after-commit")


__all__ = ["delay", "delay_using", "once"]
