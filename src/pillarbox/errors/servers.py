"""Errors of the database and the broker."""

from __future__ import annotations

from pillarbox.errors.base import PillarboxError


class DatabaseError(PillarboxError):
    """The database or its tables cannot be used. An operator must act, unless this is a `DatabaseUnavailableError`."""


class BrokerError(PillarboxError):
    """The message broker cannot be used. An operator must act, unless this is a `BrokerUnavailableError`."""


class DatabaseUnavailableError(DatabaseError, code="PB-004"):
    """The database is temporarily unavailable."""

    fix = (
        "Check that the server is running and that the host and port are correct. Nothing was lost, so you can run "
        "the command again."
    )


class DatabaseBusyError(DatabaseUnavailableError, code="PB-031"):
    """A transaction failed repeatedly because of deadlocks or lock timeouts."""

    fix = "Look for a transaction that holds locks on the outbox tables, such as a bulk delete, an open session or DDL."


class MigrationLockedError(DatabaseUnavailableError, code="PB-009"):
    """Another process is creating or migrating the tables."""

    fix = "Wait for the other `pillarbox init` to finish, then run the command again."


class BrokerUnavailableError(BrokerError, code="PB-005"):
    """The broker is temporarily unavailable."""

    fix = (
        "Check that the broker is running and that the host and port are correct. Committed events wait in the outbox."
    )


class TablesMissingError(DatabaseError, code="PB-006"):
    """The database has no Pillarbox tables."""

    fix = "Run `pillarbox init --database URL`. With Alembic, call tables(target_metadata) in env.py, and migrate."


class SchemaMismatchError(DatabaseError, code="PB-007"):
    """The tables are older than this release, are incomplete, or have a schema version that it does not support."""

    fix = "Run `pillarbox init --database URL` with the newest release in use. It migrates the tables in place."


class AccessDeniedError(DatabaseError, BrokerError, code="PB-008"):
    """The database or broker rejected the credentials, or the user lacks a privilege."""

    fix = "Check the user name, password and privileges for the URL in the message."


class CopiedDatabaseError(DatabaseError, code="PB-154"):
    """The database has a new address and a new identity, so relays and consumers wait: it may be a copy."""

    fix = (
        "On a test system, run `pillarbox discard-unfinished --reason TEXT --confirm DATABASE`. After a move or a"
        " failover, stop the old database, and run `pillarbox accept-database --reason TEXT`."
    )


class UnorderedIdsError(DatabaseError, code="PB-156"):
    """The database allocates event row IDs in blocks, so events would be published out of order."""


class StatementRejectedError(DatabaseError, code="PB-157"):
    """The database is reachable, but it rejected one of Pillarbox's statements."""

    fix = (
        "Resolve the cause that the server names. If it does not support the statement, connect directly to "
        "PostgreSQL, MySQL, MariaDB or SQLite; compatible servers and sharding proxies are not supported."
    )


class LogMisconfiguredError(DatabaseError, code="PB-101"):
    """Debezium cannot read the transaction log with the current server settings or privileges."""

    @classmethod
    def from_problems(cls, problems: dict[str, str]) -> LogMisconfiguredError:
        """Combine several problems into one error.

        Args:
            problems: Maps the description of each problem to its fix.

        Returns:
            An error that lists all problems and all fixes.
        """
        descriptions = "; ".join(problems)
        fixes = " ".join(problems.values())
        return cls(f"The log cannot be read: {descriptions}.", fix=f"As an administrator: {fixes}")


class LogPositionLostError(DatabaseError, code="PB-102"):
    """Debezium cannot resume from its position in the transaction log without skipping events."""

    fix = "Run `pillarbox debezium register --snapshot`. It publishes every event that has no receipt."


class PublisherMismatchError(DatabaseError, code="PB-103"):
    """A relay runs while Debezium publishes the outbox, or `pillarbox debezium confirm` runs while relays do."""


class SourceMissingError(BrokerError, code="PB-042"):
    """A topic or queue that the consumer reads does not exist."""

    fix = "Create the topic or queue, or correct `sources`."


class UnsuitableSourceError(BrokerError, code="PB-057"):
    """A consumer cannot receive every event of a RabbitMQ source.

    The source is a stream, or a plain name in `sources` is only a queue, or is an exchange on which no binding receives
    every event.
    """

    fix = 'To read an existing queue, write sources=["queue:NAME"].'


class UnboundQueueError(BrokerError, code="PB-058"):
    """A RabbitMQ consumer may not bind its queue, and the binding is missing or cannot be checked."""

    fix = "Grant the permissions in docs/reference/brokers.md, or bind the queue with the routing key `#`."


class BrokerMisconfiguredError(BrokerError, code="PB-170"):
    """The broker's version, settings or tables are unusable, or it could lose confirmed events.

    Events wait in the outbox. Publishing resumes automatically when the broker is corrected.
    """
