"""Every error a user can meet: one base, one stable code each, a sentence and a fix.

The class docstring is the sentence that explains the error; ``docs/errors.md`` has a section for each code.
"""

from __future__ import annotations

from typing import ClassVar

from pillarbox.masking import mask_url


class PillarboxError(Exception):
    """Something Pillarbox refuses or cannot do."""

    code: ClassVar[str] = "PB-000"
    fix: ClassVar[str] = ""

    def __init_subclass__(cls, code: str = "", **more: object) -> None:
        super().__init_subclass__(**more)
        cls.code = code or cls.code

    def __init__(self, message: str, *, fix: str | None = None) -> None:
        message = mask_url(message)  # it may quote a server, a driver or an event
        super().__init__(message)
        self.message = message
        self.how_to_fix = self.fix if fix is None else fix

    def __str__(self) -> str:
        tail = f" Fix: {self.how_to_fix}" if self.how_to_fix else ""
        return f"[{self.code}] {self.message}{tail}"


class PillarboxWarning(UserWarning):
    """Something that works but was not tested, or will stop working."""


# Configuration and connections ------------------------------------------------------------------------------------
#
# What may pass without a change of the program is a DatabaseUnavailableError or a BrokerUnavailableError: relays and consumers
# wait for its end. That is a server that is away, and also a login, a table or a topic that is not there yet.


class ConfigError(PillarboxError, code="PB-001"):
    """A setting is unknown or its value cannot be used."""

    fix = "Correct the setting; `pillarbox config show` prints each value and where it came from."


class UntrustedConfigFileError(ConfigError, code="PB-150"):
    """The ``pillarbox.toml`` in the working directory would run code, or another user can change it."""

    fix = "If you trust the file, name it: pass --config pillarbox.toml, or set PILLARBOX_CONFIG=pillarbox.toml."


class InvalidUrlError(PillarboxError, code="PB-002"):
    """A database or broker URL cannot be understood."""

    fix = "Use e.g. mysql+pymysql://user:pw@host/db, postgresql+psycopg://…, kafka://host:9092, amqp://…, embedded:///path."


class MissingDependencyError(PillarboxError, code="PB-003"):
    """The client library for this database or broker is not installed."""


class DatabaseUnavailableError(PillarboxError, code="PB-004"):
    """The database does not answer."""

    fix = "Check that the server runs and that host and port are right; nothing was lost, the command can be run again."


class BrokerUnavailableError(PillarboxError, code="PB-005"):
    """The broker does not answer."""

    fix = "Check that the broker runs and that host and port are right; committed events wait in the outbox."


class TablesMissingError(DatabaseUnavailableError, code="PB-006"):
    """The database has no Pillarbox tables."""

    fix = "Run `pillarbox init --database URL` (or `init --sql` and have the DDL applied)."


class SchemaMismatchError(DatabaseUnavailableError, code="PB-007"):
    """The tables were made by another schema version than this release works with."""

    fix = "Run `pillarbox init --database URL` with the newest release in use; it migrates in place."


class AccessDeniedError(DatabaseUnavailableError, BrokerUnavailableError, code="PB-008"):
    """The database or broker refused the user name, the password or the permission."""

    fix = "Check user, password and grants of the URL that the message names."


class UnorderedIdsError(DatabaseUnavailableError, code="PB-156"):
    """The database allocates event row IDs in blocks, so events would be published out of order."""


class StatementRejectedError(DatabaseUnavailableError, code="PB-157"):
    """The database is reachable, but it rejected one of Pillarbox's statements."""

    fix = (
        "Resolve the cause that the server names. If it does not support the statement, connect directly to "
        "PostgreSQL, MySQL, MariaDB or SQLite; compatible servers and sharding proxies are not supported."
    )


class MigrationLockedError(PillarboxError, code="PB-009"):
    """Another process is creating or migrating the tables right now."""

    fix = "Wait for the other `pillarbox init` to finish and run it again."


# Events -----------------------------------------------------------------------------------------------------------


class InvalidEventError(PillarboxError, code="PB-010"):
    """A field of the event has the wrong type, is empty, too long or holds characters that cannot travel."""


class SerializationError(PillarboxError, code="PB-011"):
    """The payload cannot be written as JSON without loss."""

    fix = (
        "Use JSON types, Decimal, UUID, date and datetime, dataclasses, msgspec or pydantic models; "
        "or bytes with a content type."
    )


class PayloadTooLargeError(PillarboxError, code="PB-012"):
    """The encoded payload is larger than the outbox accepts."""

    fix = "Store the body elsewhere and send a reference, or raise max_payload_bytes (and the broker's own limit)."


class AggregateIdMissingError(PillarboxError, code="PB-013"):
    """The aggregate id is None: the row has no primary key yet."""

    fix = "Call session.flush() after session.add(row) and before outbox.add(...): it gives the row its id."


class NoDestinationError(PillarboxError, code="PB-014"):
    """The event has no destination, or an empty one."""

    fix = "Pass to='topic' (or Exchange(name, routing_key)), or give routes: {event type: destination}."


class UndeclaredEventTypeError(PillarboxError, code="PB-015"):
    """The class carries no event type name."""

    fix = "Decorate it with @event_type('name', version=1), or give Event(..., type='name')."


class DeserializationError(PillarboxError, code="PB-016"):
    """The received body does not fit the declared type."""

    fix = "Compare the producer's type and schema version with the class the handler was registered for."


class NewerSchemaVersionError(DeserializationError, code="PB-017"):
    """The event has a higher schema version than the consumer knows."""

    fix = "Deploy the consumer that knows it and replay the dead letter, or set Consumer(newer=...)."


# Writing to the outbox --------------------------------------------------------------------------------------------


class NoTransactionError(PillarboxError, code="PB-020"):
    """The connection is in AUTOCOMMIT: the event would not commit together with the business row."""

    fix = "Use any isolation level but AUTOCOMMIT for the engine, connection or session that adds events."


class EngineMismatchError(PillarboxError, code="PB-021"):
    """The event or inbox mark would be in another transaction than the business rows: another engine writes them."""

    fix = "Add the event through a session of the engine given to Outbox(bind=...): both rows must be in one database."


class SessionClosedError(PillarboxError, code="PB-022"):
    """The session or connection was closed."""

    fix = "Add events while the session is open, inside its transaction."


class ImplicitCommitError(PillarboxError, code="PB-023"):
    """The server committed in the middle of the transaction (DDL, LOCK TABLES and the like do that on MySQL)."""

    fix = "Keep DDL and other implicitly committing statements out of the transaction that adds events."


class UnsafeSavepointError(PillarboxError, code="PB-024"):
    """SQLite's driver has not begun the transaction that SQLAlchemy believes in; a SAVEPOINT would commit alone."""

    fix = (
        "Create the engine with pillarbox.sqlite_engine(url), or install the recipe of docs/errors.md#pb-024 on yours."
    )


class TransactionTooLargeError(PillarboxError, code="PB-025"):
    """Too many events, or too many bytes of them, in one transaction."""

    fix = "Split the work into several transactions, or raise max_events / max_bytes of the Outbox."


class NotAwaitedError(PillarboxError, code="PB-026"):
    """AsyncOutbox.add() was called but never awaited, so the event was not written; the commit is refused."""

    fix = "Write `await outbox.add(session, event, ...)`."


class SessionTypeError(PillarboxError, code="PB-027"):
    """A sync outbox was given an async session, or the other way round."""


class UsedAfterForkError(PillarboxError, code="PB-028"):
    """A connection, relay or publisher opened before os.fork() was used in the child process."""

    fix = "Create engines, relays and consumers after the fork, or call engine.dispose(close=False) in the child."


class TransactionAbortedError(PillarboxError, code="PB-029"):
    """An add or a statement beside it failed, its error was swallowed, and the transaction cannot commit as a whole."""

    fix = "Let the error of add() end the transaction, or wrap the call in session.begin_nested() to undo just that."


# Relay, consumer, operations --------------------------------------------------------------------------------------


class DeadlineTooLongError(PillarboxError, code="PB-030"):
    """The broker deadline is half the lease or more, so a slow send could outlive its claim."""

    fix = "Keep broker_deadline below lease / 2 (defaults: 20 s and 60 s)."


class DatabaseBusyError(DatabaseUnavailableError, code="PB-031"):
    """The database refused a transaction again and again with deadlocks or lock time-outs."""

    fix = "Look for a transaction that holds locks on the outbox tables (a purge, an open session, DDL)."


class InvalidTablePrefixError(PillarboxError, code="PB-033"):
    """The text before the names of the tables has letters that not every server takes as they are, or is too long."""

    fix = 'Use a-z, 0-9 and _, a letter first, at most 32 characters: table_prefix = "shop_".'


class DuplicateRelayIdError(PillarboxError, code="PB-034"):
    """Another relay with the same ``relay.id`` is alive: what both own under one name cannot be told apart."""

    fix = "Give each relay its own relay.id, or none: then it is made of host, process and chance."


class BrokerMismatchError(PillarboxError, code="PB-155"):
    """The relay is configured for a different broker than the one that the outbox publishes to."""

    fix = (
        "Correct the relay's broker URL. To move the outbox to this broker deliberately, run "
        "`pillarbox switch-broker --broker URL --reason TEXT`; see `pillarbox runbook wrong-broker`."
    )


class InvalidHandlerError(PillarboxError, code="PB-040"):
    """A handler's parameters cannot be resolved."""

    fix = "Annotate one parameter Received[T] and, if wanted, one Session or Connection; the names must be importable."


class InvalidConsumerError(PillarboxError, code="PB-041"):
    """The consumer cannot run as it is configured."""


class DeliveryLimitError(InvalidConsumerError, code="PB-140"):
    """A RabbitMQ queue has a delivery limit, so reading from it could lose events."""

    fix = (
        "Remove the limit. On RabbitMQ 4, declare the queue with x-delivery-limit=-1, or set the policy "
        "delivery-limit=-1 and give the consumer access to the management API. If a policy already removes the limit, "
        "or a dead-letter exchange keeps the messages, add ?allow_delivery_limit=QUEUE to the broker URL."
    )


class SourceMissingError(BrokerUnavailableError, code="PB-042"):
    """A topic or queue that the consumer reads does not exist."""

    fix = "Create the topic or queue, or correct `sources`."


class HandlerEndedTransactionError(PillarboxError, code="PB-043"):
    """The handler committed, rolled back or closed the session that belongs to the consumer."""

    fix = (
        "Leave commit and rollback to the consumer. A function that commits by itself can have "
        "Session(session.connection(), join_transaction_mode='create_savepoint')."
    )


class EffectInDoubtError(PillarboxError, code="PB-044"):
    """A call outside was begun before, and whether it was done is not known."""

    fix = "Find out, `pillarbox effects resolve` it, and let the event come again (replay its dead letter)."


class EffectNotDoneError(PillarboxError, code="PB-045"):
    """A call outside was not done, and may be tried again."""

    fix = "Nothing to do: the next delivery of the event calls again."


class EffectRefusedError(PillarboxError, code="PB-046"):
    """A call outside was refused for good; what was done before it for the same event is undone."""

    fix = "Catch it in the handler and do what the business wants then; uncaught, it sets the event aside."


class EffectPendingError(EffectInDoubtError, code="PB-052"):
    """Whether a call outside was done is not known yet, and will be: the next delivery of the event looks again."""

    fix = "Nothing to do: the next delivery of the event looks again."

    def __init__(self, message: str, *, seconds: float = 0.0, fix: str | None = None) -> None:
        super().__init__(message, fix=fix)
        self.seconds = seconds
        """How long to wait before it is worth a look."""


class DuplicateEventTypeError(PillarboxError, code="PB-053"):
    """Two classes of one consumer are the same event type in the same version."""

    fix = "Keep one class for both handlers, or let the second take Received[Any]."


class EffectNotFoundError(PillarboxError, code="PB-047"):
    """No effect in doubt has this id."""

    fix = "`pillarbox effects list` shows what is in doubt."


class UnknownEventTypeError(PillarboxError, code="PB-048"):
    """The consumer has no handler for the type of an event, and was not told to skip such events."""

    fix = "Register a handler for it; or leave such events to others: Consumer(unknown='skip')."


class HandlerTimeoutError(PillarboxError, code="PB-049"):
    """A handler took longer than the consumer's ``handler_timeout``, and was interrupted."""

    fix = "The log has its stack. Give what it waits for a time-out of its own, or allow it more time."


class DeadLetterNotFoundError(PillarboxError, code="PB-050"):
    """No dead letter has this event id."""

    fix = "`pillarbox dead list` shows what there is."


class ObjectImportError(PillarboxError, code="PB-051"):
    """The object named as module:attribute cannot be imported or is not what the command needs."""

    fix = "Name it as package.module:attribute and run the command where that module can be imported."


class ReadOnlyModelError(PillarboxError, code="PB-054"):
    """A Django model of Pillarbox's tables was to be saved, changed or deleted."""

    fix = "Use outbox.add(), `manage.py pillarbox dead | held | prune`, or in tests clear_tables()."


class DemoFailedError(PillarboxError, code="PB-060"):
    """The demo's own processes did not do their work in time."""

    fix = "Read the log that the message quotes; on a slow machine, run it with fewer --orders."


class AuthenticationRequiredError(PillarboxError, code="PB-082"):
    """The page would be open to people whom nobody has logged in."""

    fix = "Keep it on 127.0.0.1 and come by `ssh -L`, or mount it in your application: Page(…, login=function)."


class MetricsUnavailableError(PillarboxError, code="PB-083"):
    """A consumer's metrics cannot be read."""

    fix = "Run it with `pillarbox consume --http HOST:PORT`, and name http://HOST:PORT/metrics."


class ListenError(PillarboxError, code="PB-080"):
    """An address cannot be listened on: that of the health and metrics endpoints, or of a proxy of the lab."""

    fix = "Give a free port and an address of this machine: --http 127.0.0.1:9464."


# Retention --------------------------------------------------------------------------------------------------------


class PruneLockedError(PillarboxError, code="PB-070"):
    """Another pruner is at work on this database."""

    fix = "Nothing to do: it removes what this one would have. If it hangs, its database session holds the lock."


class ArchiveFailedError(PillarboxError, code="PB-071"):
    """The function that archives events raised an error; nothing that it was given has been removed."""

    fix = "Correct the function; the next run gives it the same events again."


class UnsupportedPartitioningError(PillarboxError, code="PB-072"):
    """The tables are not partitioned in a way that lets whole partitions be dropped."""

    fix = "Partition outbox_event and outbox_receipt by RANGE (id), see the retention chapter of docs/operations.md."


class DeadlineExceededError(PillarboxError, code="PB-075"):
    """The doctor's time was over before every server had been asked."""

    fix = "Raise --deadline, or run fewer checks with --only."


class CheckCrashedError(PillarboxError, code="PB-158"):
    """One of the doctor's checks raised an unexpected error, so its result is unknown."""

    fix = "Run `pillarbox doctor --only CHECK` with PILLARBOX_LOG__LEVEL=debug, and report the traceback."


class PrometheusUnavailableError(PillarboxError, code="PB-076"):
    """Prometheus does not answer the doctor."""

    fix = "Give the address of Prometheus itself, as in --prometheus http://host:9090."


# The database's log -----------------------------------------------------------------------------------------------


class LogMisconfiguredError(DatabaseUnavailableError, code="PB-101"):
    """The database's log cannot be read with these settings or rights."""

    @classmethod
    def lacking(cls, needs: dict[str, str]) -> LogMisconfiguredError:
        """From what is wrong, each with what cures it."""
        return cls(
            f"The log cannot be read: {'; '.join(needs)}.", fix=f"As an administrator: {' '.join(needs.values())}"
        )


class LogPositionLostError(DatabaseUnavailableError, code="PB-102"):
    """The log cannot be read on from the stored position without leaving events out."""

    fix = "Run `pillarbox init --source log`: it queues every unsent event from the table, and takes a new position."


class SourceMismatchError(DatabaseUnavailableError, code="PB-103"):
    """The relay was told to use one source, and the outbox is set to another."""


# Finding and reconciling ------------------------------------------------------------------------------------------


class InvalidEventIdError(PillarboxError, code="PB-077"):
    """What was given as an event id is not a UUID."""

    fix = "Give the whole UUID; `pillarbox find --aggregate ID` or `--key KEY` finds it."


class InvalidFileError(PillarboxError, code="PB-078"):
    """A file of `reconcile` cannot be read or written."""

    fix = "Check the path, its rights and the room on its disk; `pillarbox reconcile --out FILE` writes a new one."


class InvalidQueryError(PillarboxError, code="PB-079"):
    """The database refused a query that was given to `reconcile`."""

    fix = "Give one SELECT whose first column is an event id; :since is its only parameter."


# Debezium ---------------------------------------------------------------------------------------------------------


class KafkaConnectUnavailableError(PillarboxError, code="PB-112"):
    """Kafka Connect does not answer."""

    fix = "Check --connect: the URL of a worker's REST interface, such as http://connect:8083."


class ConnectorFailedError(PillarboxError, code="PB-113"):
    """Kafka Connect refused the connector, or its task has failed."""

    fix = "`pillarbox cdc check` names the usual causes; the worker's log has the rest."


class UnsupportedWithDebeziumError(PillarboxError, code="PB-114"):
    """This takes a relay: Debezium sends each event at once, to one topic."""

    fix = "Add one event for each topic, when it is due; or keep such events in a second outbox, with a relay."


class EventsSkippedError(PillarboxError, code="PB-135"):
    """Debezium has read past events in the database's log, but these events are not in Kafka."""

    fix = "Remove the cause, then run `pillarbox cdc register --snapshot` and `pillarbox cdc settle`."


# The lab ----------------------------------------------------------------------------------------------------------


class LabError(PillarboxError, code="PB-100"):
    """The fault lab cannot run here, or will not: it works among names of its own only."""

    fix = "The message names what is in the way; the lab has touched nothing that it did not make itself."


class ProxyClosedError(PillarboxError, code="PB-110"):
    """A fault was asked of a proxy that is closed, or that does not come round to it."""

    fix = "Use the proxy inside its `with` block, or before its close()."


class FaultPointNotReachedError(PillarboxError, code="PB-111"):
    """A fault was to strike at a named point, and the point was never reached."""

    fix = "Check the point's name (pillarbox.faultpoints.POINTS), and that the code comes past it in the block."
