"""Errors that keep an event from being stored safely in the caller's transaction."""

from pillarbox.errors.base import PillarboxError


class TransactionError(PillarboxError):
    """The base class for writes that cannot be made safely in the caller's transaction."""


class NoTransactionError(TransactionError, code="PB-020"):
    """No transaction is open, so the event would not commit together with your data.

    In Django, the call is outside `transaction.atomic()`, or in a `post_save` receiver whose `save()` was outside it.
    With SQLAlchemy, the connection is in AUTOCOMMIT mode.
    """

    fix = (
        "In Django, put the call and your writes in one `with transaction.atomic():` block. For a receiver, override"
        " the model's save(), and call super().save() in that block. With SQLAlchemy, use an isolation level other"
        " than AUTOCOMMIT for the engine, connection or session that adds events."
    )


class EngineMismatchError(TransactionError, code="PB-021"):
    """The event or inbox record would use a different engine, and so a different transaction, than your data."""

    fix = "Add the event through a session of the engine passed to Outbox(bind=...). Both rows must be in one database."


class SessionClosedError(TransactionError, code="PB-022"):
    """The session or connection is closed."""

    fix = "Add events while the session is open, inside its transaction."


class ImplicitCommitError(TransactionError, code="PB-023"):
    """A statement would commit a transaction's events early, as DDL does on MySQL, or it has already committed them."""

    fix = "Keep DDL and other implicitly committing statements out of the transaction that adds events."


class UnsafeSavepointError(TransactionError, code="PB-024"):
    """SQLite's driver has not begun a transaction, so releasing the SAVEPOINT would commit the event by itself."""

    fix = (
        "Create the engine with pillarbox.sqlite_engine(url), or call pillarbox.use_explicit_begin(engine) on yours."
        " In Django, leave autocommit on, so that atomic() begins the transaction."
    )


class TransactionTooLargeError(TransactionError, code="PB-025"):
    """The transaction exceeds the limit on the number or the total size of its events."""

    fix = "Split the work into several transactions, or raise max_events or max_transaction_bytes of the Outbox."


class NotAwaitedError(TransactionError, code="PB-026"):
    """A call with an async session was never awaited, so it wrote nothing. This is logged, and the commit fails."""

    fix = "Write `await` before the call, as in `await outbox.add(session, event, ...)`."


class SessionTypeError(TransactionError, code="PB-027"):
    """A synchronous API received an async session, or an async API received a synchronous one."""


class TransactionAbortedError(TransactionError, code="PB-029"):
    """A statement failed and its error was caught, but the transaction can no longer commit completely."""

    fix = "Let the error from add() roll the transaction back, or wrap the call in session.begin_nested()."


class TaskNotCommittedError(TransactionError, code="PB-030"):
    """Your code waits for a task's result inside the transaction that stored the task, so it would wait forever."""

    fix = (
        "Call get() after the atomic() block. Under ATOMIC_REQUESTS, decorate the view with"
        " @transaction.non_atomic_requests. Or declare the task with pillarbox_send_directly=True."
    )


class EventsDiscardedError(TransactionError, code="PB-032"):
    """A session had events or tasks and no other writes, and ended without a commit.

    Pillarbox logs this error. If the session or connection has committed before, its ``close()`` also raises it.
    """

    fix = (
        "Move the call before the commit() that saves its data. If there is no such data, call commit() after it. To"
        " discard events on purpose, call rollback()."
    )


class EventOvertakenError(TransactionError, code="PB-037"):
    """A transaction wrote after `add`, and another one committed an event with the same key in between.

    Pillarbox would restore the order by moving the event, but the database user lacks the privileges. The commit is
    refused, and the transaction is rolled back.
    """

    fix = (
        "Run the transaction again. To prevent the error, grant UPDATE on pillarbox_event and pillarbox_ready, and on"
        " MySQL also DELETE on pillarbox_event. `pillarbox doctor --role writer=USER` prints the statements."
    )


class UnpublishableWriteError(TransactionError, code="PB-038"):
    """The event of a published row cannot be built."""

    fix = "Correct to_event or the row."
