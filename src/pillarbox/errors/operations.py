"""Errors of the commands, and of repairs."""

from pillarbox.errors.base import PillarboxError


class OperationError(PillarboxError):
    """The base class for errors of the commands, the dashboard and `pillarbox.ops`."""


class EffectNotFoundError(OperationError, code="PB-047"):
    """No external effect (a handler's call to another service) with this ID is waiting to be resolved."""

    fix = "Run `pillarbox effects list` to see the unresolved effects."


class FailureNotFoundError(OperationError, code="PB-050"):
    """No failed event has this ID, or no consumer has this name."""

    fix = "Run `pillarbox failures list`. If a consumer has its own database, add --inbox URL."


class UnsafeRepairError(OperationError, code="PB-136"):
    """A command such as `pillarbox reprocess` has changed nothing, because events would be missing or out of order."""

    fix = "Follow the advice in the message, and repeat the command. See `pillarbox runbook reprocess`."


class PruneLockedError(OperationError, code="PB-070"):
    """Another process is already pruning this database."""

    fix = (
        "No action is needed, because the other process removes the same rows. If it hangs, end its database session "
        "to release the lock."
    )


class ArchiveFailedError(OperationError, code="PB-071"):
    """The archive function raised an error, so pruning did not delete the events that were passed to it."""

    fix = "Fix the function. The next run passes it the same events again."


class DeadlineExceededError(OperationError, code="PB-075"):
    """`pillarbox doctor` timed out before it had checked every server, or `--until-empty` got no partition."""

    fix = "For the doctor, raise --timeout, or run fewer checks with --only. Otherwise, see `pillarbox status`."


class CheckCrashedError(OperationError, code="PB-158"):
    """A check of `pillarbox doctor` raised an unexpected error, so its result is unknown."""

    fix = "Run `pillarbox doctor --only CHECK` with PILLARBOX_LOG__LEVEL=debug, and report the traceback."


class PrometheusUnavailableError(OperationError, code="PB-076"):
    """`pillarbox doctor` cannot reach Prometheus."""

    fix = "Pass the address of the Prometheus server, for example --prometheus http://host:9090."


class InvalidFileError(OperationError, code="PB-078"):
    """A file that `reconcile` uses cannot be read or written."""

    fix = "Check the path, its permissions and the free disk space. `pillarbox reconcile --out FILE` writes a new file."


class InvalidQueryError(OperationError, code="PB-079"):
    """The database rejected a query that was passed to `reconcile`."""

    fix = "Pass one SELECT whose first column is an event ID. Its only parameter is :since."


class UnsentEventsError(OperationError, code="PB-159"):
    """An aggregate cannot be erased, because an event that may delete it from a copy is unfinished."""

    fix = (
        "Wait for the event, or replay or discard it with `pillarbox failures`. --cancel-unsent cancels scheduled"
        " events, and gives up on all others unless the outbox publishes rows."
    )


class KafkaConnectUnavailableError(OperationError, code="PB-112"):
    """Kafka Connect is unavailable."""

    fix = "Check that --connect is the URL of a worker's REST API, such as http://connect:8083."


class ConnectorFailedError(OperationError, code="PB-113"):
    """Kafka Connect rejected the connector, or the connector's task failed."""

    fix = "Run `pillarbox debezium check` to test for the usual causes, and read the worker's log."


class EventsSkippedError(OperationError, code="PB-135"):
    """Debezium has read past some events in the transaction log without publishing them to Kafka."""

    fix = "Remove the cause, then run `pillarbox debezium register --snapshot` and `pillarbox debezium confirm`."
