"""The result of a health check, which relays and consumers both report."""

from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

from pillarbox.errors import (
    AccessDeniedError,
    BrokerUnavailableError,
    CopiedDatabaseError,
    DatabaseUnavailableError,
    SchemaMismatchError,
    TablesMissingError,
    UnboundQueueError,
)

HealthCause = Literal[
    "access-denied",
    "database-unavailable",
    "broker-unavailable",
    "wrong-broker",
    "tables-missing",
    "tables-outdated",
    "copied-database",
]

_CAUSES_BY_ERROR: Final[dict[type[Exception], HealthCause]] = {
    AccessDeniedError: "access-denied",
    UnboundQueueError: "access-denied",
    DatabaseUnavailableError: "database-unavailable",
    BrokerUnavailableError: "broker-unavailable",
    TablesMissingError: "tables-missing",
    SchemaMismatchError: "tables-outdated",
    CopiedDatabaseError: "copied-database",
}


class Health(NamedTuple):
    """The result of a health check of a relay or consumer.

    Attributes:
        live: False if the process needs a restart.
        ready: True if the process can deliver events right now.
        problems: The reasons why it is not ready. They never quote an event, so anyone may see them.
        details: Additional values for operators. The keys can change in any release.
        errors: The messages of the current errors, such as those from the database and the broker. They can quote a
            payload or an ordering key, so do not serve them without a login.
        cause: The cause of an outage: `"access-denied"`, `"database-unavailable"`, `"broker-unavailable"`,
            `"wrong-broker"`, `"tables-missing"`, `"tables-outdated"` or `"copied-database"`. Anyone may see it.
            None if there is no outage, or if it has another cause.

    Example:
        health = consumer.health()
        status = 200 if health.ready else 503
    """

    live: bool
    ready: bool
    problems: tuple[str, ...] = ()
    details: Mapping[str, object] = {}
    errors: tuple[str, ...] = ()
    cause: HealthCause | None = None


def find_health_cause(error: object) -> HealthCause | None:
    """Return the cause of an outage from the error's class. Its message is not used, because it can quote an event."""
    for error_class, cause in _CAUSES_BY_ERROR.items():
        if isinstance(error, error_class):
            return cause
    return None
