"""Errors of consumers, handlers and external effects."""

from pillarbox.errors.base import PillarboxError
from pillarbox.errors.setup import ConfigError

_MAX_QUOTED_LENGTH = 200  # how many characters of a value an error message shows


class ConsumerError(PillarboxError):
    """The base class for errors in consumers, handlers and external effects."""


class InvalidHandlerError(ConsumerError, code="PB-040"):
    """A handler's parameters cannot be resolved, it is registered twice, or its event type is a pattern."""

    fix = (
        "Annotate one parameter with Received[T] and, optionally, one with Session or Connection. These types must be"
        " importable at run time."
    )


class InvalidConsumerError(ConsumerError, code="PB-041"):
    """The consumer's configuration is invalid."""


class DeliveryLimitError(InvalidConsumerError, code="PB-140"):
    """A RabbitMQ or SQS queue has a delivery limit that restarts can exceed. Reading could lose events."""

    fix = (
        "Raise the limit. Declare the queue with x-delivery-limit=2147483647, or set the policy"
        " delivery-limit=2147483647. If a dead-letter exchange keeps the messages, you can instead add"
        " ?allow_delivery_limit=QUEUE to the broker URL."
    )


class HandlerEndedTransactionError(ConsumerError, code="PB-043"):
    """A handler rolled back, closed or tried to end the transaction that it shares with the inbox record."""

    fix = (
        "To undo all writes, raise an exception instead of calling rollback() or close(). Give code that rolls back"
        ' and continues its own `Session(session.connection(), join_transaction_mode="create_savepoint")`, and commit'
        " and close that session. Or use `with session.begin_nested():` instead of rollback(). In Django, use atomic()."
    )


class UncommittedWritesError(ConsumerError, code="PB-061"):
    """A handler left uncommitted writes in a session other than the one that it received.

    They would have been lost, because a request's teardown does not run for a handler. They are rolled back instead.
    If the handler has no transaction, its event becomes a dead letter at once, because a retry would repeat its work.
    """

    fix = (
        "Write through the session that the handler receives. Or commit the other session in the handler or in a"
        " middleware, inside `with pillarbox.separate_transaction():`; a retry can then repeat its writes. A CALL or"
        " WITH statement that only reads also needs commit() or close()."
    )


class SecondConnectionError(ConsumerError, code="PB-064"):
    """A handler or a function with ``@once`` tried to write to its database outside its own transaction.

    A retry would repeat that write, so the statement has not run. The attempt fails even if you catch this error.
    """

    fix = (
        "Write through the session or connection that the handler receives. A function with @once opens its own, so"
        " send it as a task, or move its code into a plain function. In Django, use the consumer's alias and the"
        " handler's thread: call async code with async_to_sync. If the write must survive a failed attempt, as in an"
        " audit log, put it in `with pillarbox.separate_transaction():`; each retry then repeats it."
    )


class PartialCommitError(ConsumerError, code="PB-054"):
    """A handler committed part of its work and did not finish, so a retry could repeat that part.

    A stored procedure or a call on the driver's own connection can cause such a commit.
    """

    fix = (
        "Check which of the event's writes exist. Then undo them and run `pillarbox failures replay`, or complete them"
        " and run `pillarbox failures discard`."
    )


class ReturnedEventError(UncommittedWritesError, code="PB-067"):
    """A handler returned an ``Event`` that it has not added. Return values are not published, so it would be lost.

    If the handler has no transaction, its event becomes a dead letter at once, because a retry would repeat its work.
    """

    fix = "To publish the event, call add() in the handler. Otherwise, return None."


class TaskCrashLoopError(ConsumerError, code="PB-066"):
    """A Celery task with ``@once`` has lost its worker in each of its last runs, so it fails without running."""

    fix = "Find out why the worker's process dies, for example from a lack of memory. Then send the task again."


class HandlerMovedError(InvalidConsumerError, code="PB-069"):
    """A handler has another consumer or name than before. It would repeat finished events, or skip unfinished ones."""

    fix = "See `pillarbox runbook rename-consumer`."


class StartNotChosenError(InvalidConsumerError, code="PB-083"):
    """A handler without a transaction, such as a mailer, would run for the old events of a new source."""

    fix = (
        'Pass start_at="latest" to the consumer to skip the stored events, or start_at="earliest" to handle them.'
        " If the broker already has the consumer's position in a source, it continues there with either value."
        " After that start, remove the option, or else it applies to later sources too."
    )


class UnknownMembersError(InvalidConsumerError, code="PB-084"):
    """A consumer has never run with its database, but other processes are reading in its group or queue."""

    fix = (
        "Give each environment its own broker, and each service its own consumer name. If this process replaces the"
        " others, stop them first. A killed process can count for another minute. To share the events with them on"
        " purpose, start once with PILLARBOX_CONSUMER__ALLOW_UNKNOWN_MEMBERS=true."
    )


class ReservedInboxRecordError(ConsumerError, code="PB-063"):
    """A handler passed its own event's ID to ``Inbox.once`` or ``@once``, under the name of a consumer."""

    fix = "Give the Inbox or @once a name that no consumer has. In a handler that takes a session, remove the call."


class UnknownEventTypeError(ConsumerError, code="PB-048"):
    """The consumer has no handler for the event's type or task, and does not ignore it."""

    fix = (
        "Deploy the handler, or import its module in the consumer's process. If the consumer does not need these"
        " events, call consumer.ignore() with the name of the type. That also discards its waiting events."
        " After either fix, replay the dead letters instead of discarding them."
    )


class UnknownTaskError(UnknownEventTypeError):
    """This process has not imported a Django task. The consumer treats it like an unknown event type.

    Args:
        name: The task's name.
    """

    def __init__(self, name: str) -> None:
        super().__init__(f"{name[:_MAX_QUOTED_LENGTH]!r} is not a task that this process has imported.")
        self.name = name


class ResourceError(ConsumerError, code="PB-056"):
    """A consumer's resource has failed, or was used while it was not open."""

    fix = (
        "Check the function passed to add_resource(), and restart the consumer. --log-level debug shows the traceback."
    )


class HandlerTimeoutError(ConsumerError, code="PB-049"):
    """A handler exceeded the consumer's ``handler_timeout`` and was interrupted."""

    fix = (
        "Check the handler's stack trace in the log. Add a timeout to the call that blocked, or raise handler_timeout."
    )


class RetryLaterError(ConsumerError, code="PB-055"):
    """A handler asks that its event is not retried before a given time, for example because of ``Retry-After``.

    The event waits for that time or for its normal backoff, whichever is longer. This counts as a failed attempt.

    Args:
        message: What happened.
        seconds: The shortest wait, in seconds. Values outside the range from 0 to 24 hours are clamped.

    Example:
        if response.status_code == 429:
            raise RetryLaterError("The mail service is busy.", seconds=float(response.headers["Retry-After"]))
    """

    fix = "No action is needed. The event is retried after the requested time."

    def __init__(self, message: str, *, seconds: float) -> None:
        super().__init__(message)
        self.seconds = min(max(0.0, float(seconds)), 86_400.0)


class WebhookFailedError(ConsumerError, code="PB-181"):
    """A webhook's endpoint could not be reached, or did not respond with a 2xx status. The event is retried."""

    fix = "Check the endpoint, its URL and its secret. Then replay the dead letters, if there are any."


class DuplicateEventTypeError(ConsumerError, code="PB-053"):
    """Two payload classes of one consumer declare the same event type and version."""

    fix = "Use one class for both handlers, or annotate the second handler with Received[Any]."


class EffectInDoubtError(ConsumerError, code="PB-044"):
    """An external call was started earlier, and its outcome is unknown."""

    fix = (
        "Check the outcome in the external system, record it with `pillarbox effects resolve`, and replay the event's"
        " dead letter."
    )


class EffectNotDoneError(ConsumerError, code="PB-045"):
    """An external call had no effect and can be retried."""

    fix = "No action is needed. The call is retried when the event is delivered again."


class EffectRefusedError(ConsumerError, code="PB-046"):
    """An external call was permanently refused, and the earlier calls for the same event were undone."""

    fix = "Catch this error in the handler to apply your business rules. Otherwise the event becomes a dead letter."


class DuplicateStepError(ConfigError, code="PB-068"):
    """One attempt used a step name twice for the same event, so ``Effects`` would have skipped the second call.

    The event becomes a dead letter, even if the handler catches this error.
    """

    fix = (
        'Give each call its own name, as in f"send {recipient.id}", and replay the event. The first call was made, so'
        " keep its name for this event, or it is made again."
    )


class EffectPendingError(EffectInDoubtError, code="PB-052"):
    """The outcome of an external call is not known yet. It is checked again when the event is redelivered.

    Args:
        message: What happened.
        seconds: How long to wait before checking again, in seconds. Defaults to 0.
        fix: What the user should do. Defaults to the ``fix`` of the class.
    """

    fix = "No action is needed. The outcome is checked when the event is delivered again."

    def __init__(self, message: str, *, seconds: float = 0.0, fix: str | None = None) -> None:
        super().__init__(message, fix=fix)
        self.seconds = seconds
