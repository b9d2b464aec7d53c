"""Checks of the relays and their tables."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from pillarbox.db import inspection
from pillarbox.db.schema import outbox_parked, outbox_ready
from pillarbox.ops.doctor.checks import built_in, check, failed, list_findings, passed, unknown, warned
from pillarbox.ops.doctor.context import CannotCheckError, CheckContext, CheckedDatabase
from pillarbox.ops.doctor.report import Evidence
from pillarbox.ops.doctor.sql import server, tables
from pillarbox.ops.status.monitor import Status
from pillarbox.support.text.i18n import gettext
from pillarbox.support.text.wording import age, counted

_FENCED_TABLES: Final = (
    "pillarbox_partition",
    "pillarbox_ready",
    "pillarbox_parked",
    "pillarbox_hold",
    "pillarbox_receipt",
)
_MAX_RETRY_SECONDS: Final = 86_400


@check(
    title=gettext("Events count as sent only after the broker confirms them"),
    why=gettext("An unconfirmed message may still be in the client's buffer, and is lost if the process crashes."),
)
def broker_confirms(context: CheckContext) -> Iterator[Evidence]:
    """Verify that the newest receipts have a broker offset. RabbitMQ has no offsets to verify."""
    has_offsets = context.broker_scheme in ("database", "kafka", "nats")
    if has_offsets:
        receipts, with_offset = context.outbox.query_tables(tables.count_receipts_with_offset)
    else:
        receipts = 0
        with_offset = 0

    text = f"{with_offset:,} of the newest {counted(receipts, 'receipt')} have a broker offset"
    if not receipts:
        yield built_in("a relay writes a receipt only after the broker has confirmed the event")
    elif with_offset == receipts:
        yield passed(text)
    else:
        yield warned(text, "pillarbox reconcile --since 1h")


@check(
    title=gettext("Event IDs are unique"),
    why=gettext("Consumers deduplicate by event ID. If two events share an ID, the second is never processed."),
)
def unique_event_id(context: CheckContext) -> Iterator[Evidence]:
    """Look for the unique key on `pillarbox_event.event_id`."""
    table = context.outbox.table_name("pillarbox_event")
    keys = context.outbox.query_tables(tables.unique_keys, "pillarbox_event")
    if ("event_id",) in keys:
        yield passed(f"{table} has a unique key on event_id")
    else:
        fix = f"CREATE UNIQUE INDEX {table}_event_id ON {table} (event_id);"
        yield failed(f"{table} has no unique key on event_id", fix)


@check(
    title=gettext("The relay's query uses an index"),
    why=gettext("Without the index, every read scans and sorts the backlog, so relays slow down as the backlog grows."),
)
def indexes(context: CheckContext) -> Iterator[Evidence]:
    """Verify the indexes of the ready and parked tables, the relay's query plan, and PostgreSQL's autovacuum."""
    context.skip_without_relays()

    outbox = context.outbox
    ready_table = outbox.table_name("pillarbox_ready")
    expected_key = ", ".join(outbox_ready.primary_key.columns.keys())
    actual_key = ", ".join(outbox.query_tables(tables.primary_key, "pillarbox_ready"))

    if actual_key == expected_key:
        plan = outbox.query_tables(tables.explain_relay_query)
        text = f"EXPLAIN: {plan.step}"
        if plan.uses_index:
            yield passed(text)
        elif outbox.dialect == "mysql":
            yield warned(text, f"ANALYZE TABLE {ready_table};")
        else:
            yield warned(text, f"ANALYZE {ready_table};")
    else:
        fix = f"ALTER TABLE {ready_table} ADD PRIMARY KEY ({expected_key});"
        if actual_key:
            fix += " -- drop the existing key first"
        yield failed(f"the primary key of {ready_table} is {actual_key or 'missing'}", fix)

    yield from _check_parked_indexes(outbox)

    if outbox.dialect == "postgresql":
        enabled_for_table, dead_rows = outbox.query_tables(tables.autovacuum_status)
        text = f"autovacuum is off, and {ready_table} has about {counted(dead_rows, 'dead row')}"
        if not enabled_for_table:
            yield warned(text, f"ALTER TABLE {ready_table} RESET (autovacuum_enabled);")
        elif outbox.query(server.read_variables, "autovacuum")["autovacuum"] == "off":
            yield warned(text, outbox.setting_statement("autovacuum", "on"))


def _check_parked_indexes(outbox: CheckedDatabase) -> Iterator[Evidence]:
    table = outbox.table_name("pillarbox_parked")
    existing_indexes = outbox.query_tables(inspection.indexes, "pillarbox_parked")
    expected_indexes = sorted((str(index.name), index.columns.keys()) for index in outbox_parked.indexes)
    for name, columns in expected_indexes:
        if name not in existing_indexes:
            index = outbox.table_name(name)
            yield failed(f"the index {index} is missing", f"CREATE INDEX {index} ON {table} ({', '.join(columns)});")


@check(
    title=gettext("Relays acquire partitions in a way that the server supports"),
    why=gettext("MySQL before 8.0 and MariaDB before 10.6 do not support SKIP LOCKED."),
)
def partition_leases(context: CheckContext) -> Iterator[Evidence]:
    """Report which SQL the relays use to acquire a partition's lease on this server version."""
    capabilities = context.outbox.capabilities
    method = "FOR UPDATE SKIP LOCKED" if capabilities.skip_locked else "a conditional UPDATE"
    yield built_in(f"on {capabilities}, relays acquire partitions with {method}")


@check(
    title=gettext("Each event has exactly one publisher"),
    why=gettext(
        "Without a relay, nothing is published. A second publisher that ignores leases duplicates every event."
    ),
)
def relays(context: CheckContext) -> Iterator[Evidence]:
    """Count the running relays, report destinations that they have no broker for, and look for a second publisher.

    A second publisher can be detected only on PostgreSQL, and only if it reads a logical replication publication.
    """
    context.skip_without_relays()

    outbox = context.outbox
    status = context.read_status("mode", "relays", "partitions")
    if missing := _check_missing_relays(status):
        yield missing
    else:
        running = sorted(relay.relay_id for relay in status.facts.active_relays())
        yield passed(f"{counted(len(running), 'relay')} running: {', '.join(running[:5])}")

    for finding in list_findings(status, "no-broker"):
        yield failed(finding.title, f"pillarbox runbook no-broker  # {finding.advice}")

    if outbox.dialect == "postgresql":
        for name in outbox.query_tables(server.other_publications):
            drop = f"ALTER PUBLICATION {name} DROP TABLE {outbox.table_name('pillarbox_event')};"
            yield warned(f"the publication {name} also includes the events", f"{drop} -- if its reader publishes them")


def _check_missing_relays(status: Status) -> Evidence | None:
    """Rate the absence of relays. Return None if a relay is running."""
    for finding in list_findings(status, "no-relay"):
        if not finding.subject:  # A finding with a subject is about the outboxes in other schemas.
            return failed(finding.title, "Run `pillarbox run`, or `pillarbox relay` to run no consumers.")

    if status.facts.active_relays():
        return None
    if status.facts.only_consumes():
        return passed("this service only consumes, so it needs no relay")
    if status.facts.is_between_runs():
        return passed("a scheduler starts the relay, and its next run is not overdue")

    return unknown("no relay is registered, but a lock on the outbox may be the cause", "pillarbox status")


@check(
    title=gettext("Every partition has a relay"),
    why=gettext("If no relay owns a partition, its events are not published, and no error is raised."),
)
def leases(context: CheckContext) -> Iterator[Evidence]:
    """Count the partitions that have a lease, and report the stalls and crash loops that `pillarbox status` finds."""
    context.skip_without_relays()

    status = context.read_status("mode", "relays", "partitions")
    partitions = status.facts.partitions
    leased = sum(bool(partition.owner) for partition in partitions)
    text = f"{leased} of {counted(len(partitions), 'partition')} have a valid lease"
    if not partitions:
        yield failed(text, "pillarbox init")
    elif missing := _check_missing_relays(status):
        yield missing
    elif leased < len(partitions):
        yield warned(text, "pillarbox status  # rebalancing takes a second or two")
    else:
        yield passed(text)

    for finding in list_findings(status, "relay-stalled", "crash-loop"):
        yield warned(finding.title, "pillarbox status")


@check(
    title=gettext("A relay that has lost its lease cannot write"),
    why=gettext("A relay that resumes after its lease has expired must not overwrite the results of the new owner."),
)
def fencing(context: CheckContext) -> Iterator[Evidence]:
    """Look for triggers, because only a trigger can change a relay's rows without checking the fencing token."""
    outbox = context.outbox
    yield built_in("a relay's owner name, fencing token and nonce are verified whenever it settles a batch")

    triggers = outbox.query_tables(tables.triggers, _FENCED_TABLES)
    for name, table in triggers:
        on_table = f" ON {table}" if outbox.dialect == "postgresql" else ""
        drop = f"DROP TRIGGER {outbox.quote(name)}{on_table};"
        yield warned(f"the trigger {name} on {table} can change the rows that relays write", drop)

    if outbox.dialect == "mysql":
        privileges = outbox.query(server.read_privileges, None, _FENCED_TABLES).by_table
        if not all("TRIGGER" in granted for granted in privileges.values()):
            grant = outbox.grant_statement(f"TRIGGER ON {outbox.quote(outbox.url.database or '')}.*")
            raise CannotCheckError("this user cannot see triggers", grant)

    if not triggers:
        yield passed("the relays' tables have no triggers")


@check(
    title=gettext("Retries use backoff, jitter and a limit"),
    why=gettext("Simultaneous retries overload a recovering broker, and endless retries hold a key forever."),
)
def retry_policy(context: CheckContext) -> Iterator[Evidence]:
    """Check the `relay.retry` settings of this process, which are assumed to be the same as those of the relays."""
    policy = context.config.relay.retry
    assert policy.cap is not None  # RelaySettings fills in its defaults.
    assert policy.max_attempts is not None

    yield built_in(f"configured backoff: {policy.base:g} to {policy.cap:g} s, with {policy.max_attempts:,} attempts")

    if not policy.jitter:
        yield warned("relay.retry.jitter is off", "export PILLARBOX_RELAY__RETRY__JITTER=true")

    if policy.base == policy.cap:
        fix = "export PILLARBOX_RELAY__RETRY__BASE=1 PILLARBOX_RELAY__RETRY__CAP=60"
        yield warned("the retry delay does not increase", fix)

    total = policy.max_attempts * policy.cap
    if total > _MAX_RETRY_SECONDS:
        yield warned(f"an event may be retried for {age(total)}", "export PILLARBOX_RELAY__RETRY__MAX_ATTEMPTS=10")
