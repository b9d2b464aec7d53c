"""The exceptions that Pillarbox raises.

Every exception has a stable code (``PB-0xx``), a message that says what happened, and usually a fix.
docs/reference/errors.md lists the codes. Every class that can reach an application is public. Catch it by its name, or
catch one of these base classes:

    PillarboxError
        SetupError             settings, URLs, imports and optional packages
        EventError             an event cannot be encoded, routed or decoded
        TransactionError       an event cannot be stored safely in the caller's transaction
        DatabaseError          the database or its tables cannot be used
            DatabaseUnavailableError
        BrokerError            the message broker cannot be used
            BrokerUnavailableError
        ConsumerError          consumers, handlers and external effects
        OperationError         commands, and the repair of dead letters
        FaultInjectionError    the fault injection tools for tests

A `DatabaseUnavailableError` or a `BrokerUnavailableError` is temporary, so you can retry the call. Any other
`DatabaseError` or `BrokerError`, such as a missing table, lasts until an operator corrects its cause.
Relays and consumers wait after both kinds, so that they continue without a restart.
"""

# ruff: noqa: F403, F405
from pillarbox.errors.base import *
from pillarbox.errors.base import _restore_error
from pillarbox.errors.consumers import *
from pillarbox.errors.events import *
from pillarbox.errors.fault_injection import *
from pillarbox.errors.operations import *
from pillarbox.errors.servers import *
from pillarbox.errors.setup import *
from pillarbox.errors.transactions import *

# Only the commands raise the other classes, and print them without a traceback.
__all__ = [
    "AccessDeniedError",
    "AggregateIdMissingError",
    "ArchiveFailedError",
    "AuthenticationRequiredError",
    "BrokerError",
    "BrokerMisconfiguredError",
    "BrokerMismatchError",
    "BrokerUnavailableError",
    "ConfigError",
    "ConsumerError",
    "CopiedDatabaseError",
    "DatabaseBusyError",
    "DatabaseError",
    "DatabaseUnavailableError",
    "DeadlineExceededError",
    "DeliveryLimitError",
    "DeserializationError",
    "DuplicateEventTypeError",
    "DuplicateRelayIdError",
    "DuplicateStepError",
    "EffectInDoubtError",
    "EffectNotDoneError",
    "EffectPendingError",
    "EffectRefusedError",
    "EngineMismatchError",
    "EventError",
    "EventOvertakenError",
    "EventsDiscardedError",
    "FailureNotFoundError",
    "FaultInjectionError",
    "FaultPointNotReachedError",
    "HandlerEndedTransactionError",
    "HandlerMovedError",
    "HandlerTimeoutError",
    "ImplicitCommitError",
    "IncompatibleDependencyError",
    "InvalidConsumerError",
    "InvalidEventError",
    "InvalidEventIdError",
    "InvalidHandlerError",
    "InvalidTablePrefixError",
    "InvalidUrlError",
    "InvalidWebhookError",
    "MalformedMessageError",
    "MigrationLockedError",
    "MissingDependencyError",
    "NewerSchemaVersionError",
    "NoDestinationError",
    "NoTransactionError",
    "NotAwaitedError",
    "ObjectImportError",
    "OperationError",
    "PartialCommitError",
    "PayloadTooLargeError",
    "PillarboxError",
    "PillarboxWarning",
    "PublisherMismatchError",
    "ReservedInboxRecordError",
    "ResourceError",
    "RetryLaterError",
    "ReturnedEventError",
    "SchemaLookupError",
    "SchemaMismatchError",
    "SecondConnectionError",
    "SerializationError",
    "SessionClosedError",
    "SessionTypeError",
    "SetupError",
    "SourceMissingError",
    "StartNotChosenError",
    "StatementRejectedError",
    "TablesMissingError",
    "TaskCrashLoopError",
    "TaskNotCommittedError",
    "TransactionAbortedError",
    "TransactionError",
    "TransactionTooLargeError",
    "TriggersMissingError",
    "UnboundQueueError",
    "UncommittedWritesError",
    "UndeclaredDependencyError",
    "UndeclaredEventTypeError",
    "UnknownEventTypeError",
    "UnknownMembersError",
    "UnknownTaskError",
    "UnorderedIdsError",
    "UnpublishableWriteError",
    "UnresolvedSchemaError",
    "UnsafeRepairError",
    "UnsafeSavepointError",
    "UnsuitableSourceError",
    "UnsupportedWithDebeziumError",
    "UntrustedConfigFileError",
    "UsedAfterForkError",
    "WebhookFailedError",
]

# Tracebacks, pickles and Celery's stored results name this module, whichever file defines a class.
for _definition in (_restore_error, *globals().values()):
    if getattr(_definition, "__module__", "").startswith(f"{__name__}."):
        _definition.__module__ = __name__
