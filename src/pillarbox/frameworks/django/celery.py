"""The Celery helpers of `pillarbox.frameworks.celery`, adapted to ``transaction.atomic()``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any

from django.db import connections, transaction

from pillarbox.core.inbox.deduplication import Inbox
from pillarbox.core.inbox.once import Function, OnceRecords, check_function
from pillarbox.errors import ConfigError, HandlerEndedTransactionError
from pillarbox.frameworks.celery.capture import walk_signatures
from pillarbox.frameworks.celery.running import run_once
from pillarbox.frameworks.celery.tasks import make_signature, submit
from pillarbox.frameworks.django import conf, outbox
from pillarbox.frameworks.django.transactions import borrow_connection, require_atomic
from pillarbox.support import faultpoints
from pillarbox.support.introspection import signature_of

__all__ = ["delay", "delay_using", "once"]


def delay(task: Any, /, *args: Any, **kwargs: Any) -> str:
    """Enqueue a Celery task in the current ``atomic`` block, like ``task.delay(*args, **kwargs)``.

    The task is sent only if the transaction commits. A relay then sends it through the task's own Celery application.

    Args:
        task: A task, a signature with options, or a chain.
        *args: The task's positional arguments.
        **kwargs: The task's keyword arguments.

    Returns:
        The task's ID.

    Raises:
        PillarboxError: For the same reasons as `pillarbox.frameworks.django.outbox.add`, even with
            ``task_always_eager``.

    Example:
        In a view:

            with transaction.atomic():
                order = Order.objects.create(total=total)
                delay(send_receipt, order.pk)
    """
    return delay_using(None, task, *args, **kwargs)


def delay_using(using: conf.Using, task: Any, /, *args: Any, **kwargs: Any) -> str:
    """Enqueue a Celery task like `delay`, in the ``atomic`` block of a specific database.

    This is a separate function because ``delay`` passes all its keyword arguments to the task.

    Args:
        using: A database alias. You can also pass a model or instance, and Django's routers choose its database.
        task: A task, a signature with options, or a chain.
        *args: The task's positional arguments.
        **kwargs: The task's keyword arguments.

    Returns:
        The task's ID.

    Raises:
        PillarboxError: For the same reasons as `pillarbox.frameworks.django.outbox.add`.

    Example:
        In a view:

            with transaction.atomic("billing"):
                delay_using("billing", send_invoice, invoice.pk)
    """
    db = require_atomic(using, "delay()")
    signature = make_signature(task, args, kwargs)
    for nested in walk_signatures(signature):
        _check_application_name(nested.app)

    return submit(
        signature,
        lambda outgoing: outbox.add(outgoing.event, outgoing.to, using=db.alias, available_at=outgoing.available_at),
        db.on_commit,
    )


def _check_application_name(app: Any) -> None:
    """Refuse an application that a relay would take for one in ``TASKS``, because only their names are stored."""
    module_names = [path.partition(":")[0] for path in conf.current().tasks]
    for module_name in (*module_names, *(f"{name}.celery" for name in module_names)):
        for other in conf.list_celery_applications(module_name):
            if other.main == app.main and other.conf.broker_write_url != app.conf.broker_write_url:
                raise ConfigError(
                    f"Two Celery applications are named {app.main!r}, but have different brokers. A relay could not"
                    " tell their tasks apart.",
                    fix='Give each its own name, as in Celery("mail"), and list both in PILLARBOX["TASKS"].',
                )


def once(consumer: str, *, using: conf.Using = None) -> Callable[[Function], Function]:
    """Make a Celery task take effect only once per task ID, even if it is delivered again.

    The task runs in an ``atomic`` block together with its inbox record. Any exception other than Celery's ``Ignore``
    rolls both back. The task cannot call ``replace()``.

    Args:
        consumer: The name under which the inbox records are stored.
        using: A database alias, or a model for the routers to resolve. Defaults to the database of Pillarbox's app.

    Returns:
        A decorator to place below ``@shared_task``.

    Raises:
        InvalidEventError: ``consumer`` is not a valid name (PB-010).

    Example:
        In ``tasks.py``:

            @shared_task
            @once("receipts")
            def send_receipt(order_id):
                Receipt.objects.create(order_id=order_id)
    """
    Inbox(consumer)  # Validates the name at import time.

    def decorate(function: Function) -> Function:
        check_function(function)

        @wraps(function)
        def run(*args: Any, **kwargs: Any) -> Any:
            begin = partial(_inbox_transaction, consumer, conf.resolve_alias(using))
            return run_once(consumer, begin, lambda: function(*args, **kwargs))

        # Celery validates the arguments of each call against this signature.
        run.__dict__["__signature__"] = signature_of(function)
        return run

    return decorate


@contextmanager
def _inbox_transaction(consumer: str, alias: str, ids: list[str]) -> Iterator[list[str]]:
    records = OnceRecords(consumer, ids)
    with records.report_partial_commit(lambda: borrow_connection(alias)), transaction.atomic(alias):
        with borrow_connection(alias) as connection:
            records.start(connection)

        yield records.new_ids

        if connections[alias].needs_rollback:  # Django would roll back without an error.
            raise HandlerEndedTransactionError(
                "The task returned, but its transaction was broken or closed.",
                fix="Catch database errors around an inner transaction.atomic(), and leave the connection open.",
            )

        with borrow_connection(alias) as connection:
            records.finish(connection)

        faultpoints.reach("consumer.after-handler")

    faultpoints.reach("consumer.after-commit")
