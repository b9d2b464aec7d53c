"""Lists the checks of `pillarbox doctor` in `CHECKS`, and runs them in `examine`."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from pillarbox.core.rows.builder import Builder
from pillarbox.db.connections.engines import Timeouts
from pillarbox.db.urls import mask_database_url
from pillarbox.errors import CheckCrashedError, ConfigError, InvalidUrlError, MissingDependencyError
from pillarbox.ops.doctor.checks import (
    Check,
    brokers,
    consumers,
    database,
    operations,
    publishing,
    replication,
    rows,
    sqs,
    tasks,
    transactions,
)
from pillarbox.ops.doctor.context import (
    REQUEST_TIMEOUT,
    CannotCheckError,
    CheckContext,
    CheckedDatabase,
    FailureTracker,
    NoOutboxError,
    NotApplicableError,
    Options,
)
from pillarbox.ops.doctor.report import Evidence, Report, Result, Skipped, Verdict
from pillarbox.support.config import Config
from pillarbox.support.config.locations import describe_location
from pillarbox.support.text.logs import get_logger
from pillarbox.wiring.databases import open_engine

log = get_logger("pillarbox.doctor")

CHECKS: Final = (
    transactions.atomic_writes,
    transactions.small_transactions,
    transactions.no_implicit_commit,
    operations.fault_tests,
    publishing.broker_confirms,
    brokers.kafka_topics,
    publishing.unique_event_id,
    publishing.indexes,
    publishing.partition_leases,
    publishing.relays,
    transactions.idle_locks,
    publishing.leases,
    publishing.fencing,
    database.connections,
    consumers.inbox_in_use,
    publishing.retry_policy,
    operations.pruning,
    operations.dead_letters,
    consumers.inbox_unique_key,
    consumers.duplicate_detection,
    transactions.inbox_transaction,
    consumers.external_effects,
    brokers.direct_sends,
    brokers.quorum_queues,
    operations.backlog,
    sqs.sqs_queues,
    database.durable_commits,
    replication.replicas,
    database.sequence_cache,
    database.auto_increment,
    database.clocks,
    database.privileges,
    database.public_roles,
    consumers.parked_events,
    brokers.database_broker,
    brokers.redis_settings,
    brokers.nats_streams,
    consumers.consumer_order,
    tasks.task_brokers,
    tasks.task_acknowledgment,
    rows.published_rows,
)
"""All checks, in the order in which the documentation lists them."""

_PRODUCER_CHECKS: Final = (
    transactions.atomic_writes,
    transactions.small_transactions,
    transactions.no_implicit_commit,
    transactions.idle_locks,
    operations.fault_tests,
    database.auto_increment,
    brokers.direct_sends,
    publishing.broker_confirms,
    publishing.partition_leases,
    publishing.leases,
    publishing.fencing,
    publishing.retry_policy,
)
"""Skipped in a service that only consumes. Any other check ends when it first reads an outbox table."""

_TIMEOUTS: Final = Timeouts(connect=REQUEST_TIMEOUT, statement=REQUEST_TIMEOUT, lock=1)

_MAX_QUOTED_LENGTH: Final = 80  # how many characters of a value an error message shows
_MAX_ERROR_LENGTH: Final = 300


def examine(config: Config, options: Options | None = None, *, builders: Sequence[Builder] = ()) -> Report:
    """Run the doctor's checks against an outbox and its broker.

    The checks open their own connections and only read. If a server is unavailable, is too slow or denies access, the
    affected checks have the verdict `unknown`; no exception is raised.

    Args:
        config: The database, broker and other settings of the outbox.
        options: Which checks to run, and additional inputs for them. Defaults to running all checks.
        builders: The application's published models, which the command passes. Defaults to none.

    Returns:
        The result of each check.

    Raises:
        ConfigError: A setting or option is missing or invalid (PB-001).
        InvalidUrlError: A database or broker URL is invalid (PB-002).
        MissingDependencyError: The database driver or broker client is not installed (PB-003).

    Example:
        >>> from pillarbox import install
        >>> _ = install("sqlite:///shop.db")
        >>> report = examine(Config(database="sqlite:///shop.db"), Options(only=["unique-event-id"]))
        >>> [(result.name, str(result.verdict)) for result in report.results]
        [('unique-event-id', 'pass')]
    """
    options = options or Options()
    started_at = time.monotonic()
    checks = _select_checks(options.only)
    failures = FailureTracker(options.timeout)

    inbox_config = config.model_copy(update={"database": options.inbox or config.database})
    with (
        open_engine(config, pool_size=1, timeouts=_TIMEOUTS) as outbox_engine,
        open_engine(inbox_config, pool_size=1, timeouts=_TIMEOUTS) as inbox_engine,
    ):
        outbox = CheckedDatabase(outbox_engine, "outbox", failures)
        inbox = CheckedDatabase(inbox_engine, "inbox", failures)
        context = CheckContext(config, options, outbox, inbox, failures, builders)
        outcomes = [_run_check(check, context) for check in checks]

    return Report(
        database=mask_database_url(outbox_engine.url),
        broker=describe_location(config.broker) if config.broker else None,
        results=tuple(outcome for outcome in outcomes if isinstance(outcome, Result)),
        skipped=tuple(outcome for outcome in outcomes if isinstance(outcome, Skipped)),
        errors=tuple(failures.errors.values()),
        seconds=round(time.monotonic() - started_at, 3),
    )


def _select_checks(only: Sequence[str]) -> list[Check]:
    names = [check.name for check in CHECKS]
    requested = {name.lower() for name in only}
    if unknown := sorted(requested.difference(names)):
        raise ConfigError(
            f"Unknown check {unknown[0][:_MAX_QUOTED_LENGTH]!r}.", fix=f"Choose one of: {', '.join(names)}."
        )

    return [check for check in CHECKS if not requested or check.name in requested]


def _run_check(check: Check, context: CheckContext) -> Result | Skipped:
    """Run one check. If it raises an error, the evidence that it has yielded so far is kept."""
    evidence: list[Evidence] = []
    try:
        if check in _PRODUCER_CHECKS:
            context.outbox.skip_without_outbox()

        for observation in check.function(context):
            evidence.append(observation)
    except CannotCheckError as error:
        evidence.append(error.evidence)
    except NotApplicableError as error:
        if not (evidence and isinstance(error, NoOutboxError)):
            return Skipped(check.name, str(error))
    except (ConfigError, InvalidUrlError, MissingDependencyError):
        raise  # Invalid arguments affect every check.
    except Exception as error:  # An unsupported server can crash a check, but the other checks must still run.
        log.debug("the check %s raised an error", check.name, exc_info=True)
        message = str(error)[:_MAX_ERROR_LENGTH]
        crash = CheckCrashedError(f"The check {check.name} raised {type(error).__name__}: {message}")
        evidence.append(context.failures.record(crash).evidence)

    evidence = evidence or [Evidence(Verdict.UNKNOWN, "there is no data to check")]
    evidence.sort(key=lambda observation: list(Verdict).index(observation.verdict))  # The worst verdict comes first.
    return Result(
        name=check.name, title=check.title, why=check.why, verdict=evidence[0].verdict, evidence=tuple(evidence)
    )
