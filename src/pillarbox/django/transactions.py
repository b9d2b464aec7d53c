"""The caller's ``atomic`` block, or the reason why nothing may be written."""

from __future__ import annotations

from typing import Any

from django.db import connections
from django.db.transaction import TransactionManagementError

from pillarbox.django import conf
from pillarbox.errors import AddFailedError, EngineMismatchError, NoTransactionError, SessionClosedError


class OutsideAtomic(NoTransactionError, TransactionManagementError):
    """There is no ``atomic`` block on this database."""


class BrokenTransaction(AddFailedError, TransactionManagementError):
    """The ``atomic`` block is going to be rolled back."""


def in_atomic(using: conf.Using, call: str) -> Any:
    """Django's connection. Raises PB-001, PB-020, PB-021, PB-022 or PB-029, which name ``call``."""
    conf.current()  # reports wrong settings first
    django = connections[conf.alias_of(using)]
    if not is_atomic(django):
        raise _outside(django, call)
    # Any open transaction may hold the business write, also on a database without an outbox. Statements cannot tell:
    # the write may come after this call, or be hidden in a SELECT that calls a function.
    if using is None and len(several := _find_atomic_aliases()) > 1:
        raise EngineMismatchError(
            f"{call} is inside transactions on {' and '.join(several)}, which commit apart.",
            fix="Say which one has the rows: using=order, or using=its alias.",
        )
    if django.closed_in_transaction:
        raise SessionClosedError(
            f"The connection to {django.alias!r} was closed inside atomic().", fix="Close it after the block."
        )
    if django.needs_rollback:
        raise BrokenTransaction(
            f"{call} is inside an atomic() block that an earlier error has broken; it will be rolled back.",
            fix="Catch database errors around an inner transaction.atomic(), not inside it.",
        )
    return django


def is_atomic(django: Any) -> bool:
    """The block around a TestCase does not count, as for ``durable=True``: production will not have it."""
    return bool(django.atomic_blocks) and not django.atomic_blocks[-1]._from_testcase


def _find_atomic_aliases() -> list[str]:
    return [django.alias for django in connections.all(initialized_only=True) if is_atomic(django)]


def _outside(django: Any, call: str) -> OutsideAtomic:
    fix = "Put it and the writes into one `with transaction.atomic():` (in async code, within sync_to_async)."
    if others := _find_atomic_aliases():
        fix = f"The open transaction is on {others[0]!r}: if the rows are there, pass using={others[0]!r}."
    tested = " (that of the TestCase does not count)" if django.in_atomic_block else ""
    return OutsideAtomic(
        f"{call} is outside transaction.atomic() on {django.alias!r}{tested}: it would commit apart from your rows.",
        fix=fix,
    )
