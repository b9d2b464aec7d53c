"""The `pillarbox doctor` checks of operations: backlog, dead letters, Prometheus alerts, pruning and fault tests."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path
from typing import Final, Generic, NamedTuple, TypeVar
from urllib.parse import urlencode

import msgspec

from pillarbox.db import modes
from pillarbox.errors import ConfigError, PrometheusUnavailableError
from pillarbox.ops.doctor.checks import check, list_findings, passed, unknown, warn_about, warned
from pillarbox.ops.doctor.context import REQUEST_TIMEOUT, CannotCheckError, CheckContext
from pillarbox.ops.doctor.report import Evidence
from pillarbox.ops.doctor.sql import tables
from pillarbox.ops.status.causes import CAUSES
from pillarbox.support.http import add_proxy_advice, open_url
from pillarbox.support.text.i18n import gettext
from pillarbox.support.text.wording import age, counted

T = TypeVar("T")

_MAX_FIRST_ROW_ID: Final = 100  # Rollbacks also use up row IDs, so a few missing IDs do not show that a pruner ran.
_MAX_LAB_RUN_AGE_SECONDS: Final = 90 * 86_400
_MAX_RESPONSE_BYTES: Final = 32 * 1024 * 1024


class ExpectedAlert(NamedTuple):
    """An alert that Prometheus should have.

    Attributes:
        subject: What the alert is about, as shown in the report.
        query_pattern: A regular expression that matches the query of the alert's rule.
        metric: A metric that exists whenever Prometheus scrapes an outbox.
    """

    subject: str
    query_pattern: str
    metric: str


BACKLOG_ALERT: Final = ExpectedAlert(
    "the age of events", r"pillarbox_outbox_oldest_(unsent|waiting)_seconds", "pillarbox_outbox_oldest_unsent_seconds"
)
DEAD_LETTER_ALERT: Final = ExpectedAlert(
    "dead letters",
    r'pillarbox_outbox_\w{1,60}\{[^}]{0,500}["|](DEAD|dead[-_]letters)',
    "pillarbox_outbox_unsent_deliveries",
)


@check(
    title=gettext("The backlog is short and monitored"),
    why=gettext("A stalled outbox causes no error in the application. Only the age of its events reveals the problem."),
)
def backlog(context: CheckContext) -> Iterator[Evidence]:
    """Report why `pillarbox status` finds events waiting. With --prometheus, also look for an alert."""
    status = context.read_status("mode", "relays", "partitions", "backlog", "holds", "dead letters")
    findings = [finding for finding in status.findings if finding.events and CAUSES[finding.cause].delays_publishing]
    if findings:
        for finding in findings:
            yield warned(f"{finding.title}: {counted(finding.events or 0, 'event')} affected", "pillarbox status")
    elif status.facts.mode == modes.DEBEZIUM:
        yield unknown("only the connector knows which events it has published", "pillarbox debezium check")
    else:
        oldest_age = status.facts.relay_counts.oldest_age
        if oldest_age is None:
            yield passed("no events are waiting to be published")
        else:
            yield passed(f"the oldest unsent event has waited for {age(oldest_age)}")

    yield _check_alert(context, BACKLOG_ALERT)


@check(
    title=gettext("Dead letters trigger an alert"),
    why=gettext("A dead letter stays unpublished, and holds its key, until an operator replays or discards it."),
)
def dead_letters(context: CheckContext) -> Iterator[Evidence]:
    """Report the dead letters that `pillarbox status` finds. With --prometheus, also look for an alert on them."""
    findings = list_findings(context.read_status("dead letters"), "dead-letters")
    yield from warn_about(findings, "pillarbox failures list", otherwise="the relay has no dead letters")

    yield _check_alert(context, DEAD_LETTER_ALERT)


@check(
    title=gettext("Published events are pruned"),
    why=gettext("Without pruning, the outbox grows until the disk is full."),
)
def pruning(context: CheckContext) -> Iterator[Evidence]:
    """Report the table growth that `pillarbox status` finds, and otherwise look for a pruner.

    If `retention.by_relay` is turned off, the result is unknown until the outbox's first events have been deleted.
    """
    context.skip_without_relays()

    status = context.read_status("retention")
    if status.facts.retention is None or status.facts.retention.oldest_age is None:
        text = "no published event can be pruned yet (the newest event is always kept)"
    else:
        text = f"the oldest published event is {age(status.facts.retention.oldest_age)} old"

    for finding in list_findings(status, "table-growth"):
        if not finding.subject:  # A finding with a subject is about an inbox or a consumer.
            yield warned(finding.title, "pillarbox status")
            return

    if context.config.retention.by_relay:
        yield passed(f"retention.by_relay is set; {text}")
        return

    first_id = context.outbox.query_tables(tables.lowest_row_id)
    if first_id > _MAX_FIRST_ROW_ID:
        yield passed(f"no event before row {first_id} remains; {text}")
    else:
        fix = "pillarbox prune  # on a schedule, or let the relays prune (retention.by_relay)"
        yield unknown(f"retention.by_relay is not set, and nothing shows yet that a pruner runs; {text}", fix)


@check(
    title=gettext("Crashes before and after COMMIT have been tested"),
    why=gettext("A test that injects a fault only after the INSERT misses the moment at which events are lost."),
)
def fault_tests(context: CheckContext) -> Iterator[Evidence]:
    """Check that --lab-report shows a complete fault injection test, at most 90 days old, with no problems."""
    fix = "pillarbox lab run --database URL --broker URL --out DIR && pillarbox doctor --lab-report DIR"
    if context.options.lab_report is None:
        raise CannotCheckError("no lab report was specified", fix)

    run = _read_lab_summary(context.options.lab_report)
    for problem in run.problems[:5]:
        yield warned(f"{problem.scenario}: {problem.error or 'the outcome was unexpected'}", problem.command or fix)

    seconds_ago = max(0.0, time.time() - run.started_at)
    text = f"the lab ran {counted(run.scenarios_run, 'scenario')} {age(seconds_ago)} ago"
    if not run.complete:
        yield warned(f"{text} and was interrupted", fix)
    elif run.scenarios_run and seconds_ago < _MAX_LAB_RUN_AGE_SECONDS:
        yield passed(text)
    else:
        yield warned(text, fix)


# The `summary` object that pillarbox-lab writes to `run.json`. It is defined again here, because Pillarbox must not
# import the lab.


class _LabProblem(msgspec.Struct):
    scenario: str
    error: str | None
    command: str


class _LabSummary(msgspec.Struct):
    started_at: float
    complete: bool
    scenarios_run: int
    problems: list[_LabProblem]


class _LabRun(msgspec.Struct):
    summary: _LabSummary


def _read_lab_summary(directory: Path) -> _LabSummary:
    path = directory / "run.json"
    try:
        # Error messages in run.json may contain unpaired surrogates, which msgspec rejects, so json parses the file.
        return msgspec.convert(json.loads(path.read_bytes()), _LabRun).summary
    except (OSError, ValueError, RecursionError, msgspec.ValidationError) as error:
        raise ConfigError(
            f"The lab report {path} cannot be read: {error}.",
            fix="Pass the --out directory of a `pillarbox lab run` of this release.",
        ) from error


# The parts of Prometheus's HTTP API responses that the alert check reads.


class _Rule(msgspec.Struct):
    name: str
    query: str


class _RuleGroup(msgspec.Struct):
    rules: list[_Rule]


class _Rules(msgspec.Struct):
    groups: list[_RuleGroup]


class _QueryResult(msgspec.Struct):
    result: list[object]


class _Response(msgspec.Struct, Generic[T]):
    data: T


def _check_alert(context: CheckContext, expected: ExpectedAlert) -> Evidence:
    """Check that Prometheus has a matching alert rule and a recent sample of the metric."""
    groups = _query_prometheus(context, "rules?type=alert", _Response[_Rules]).groups
    rules = [rule for group in groups for rule in group.rules]
    alerts = [rule.name for rule in rules if re.search(expected.query_pattern, rule.query)]
    if not alerts:
        return warned(f"Prometheus has no alert on {expected.subject}", "Add deploy/alerts.yaml to its rule_files.")

    query = urlencode({"query": f"count({expected.metric})"})
    if not _query_prometheus(context, f"query?{query}", _Response[_QueryResult]).result:
        fix = "pillarbox relay --http HOST:PORT  # and scrape that address"
        return warned(f"Prometheus has no recent sample of {expected.metric}", fix)

    return passed(f"Prometheus scrapes {expected.metric} and has the alert {alerts[0]}")


def _query_prometheus(context: CheckContext, path: str, response_type: type[_Response[T]]) -> T:
    url = context.options.prometheus
    if url is None:
        raise CannotCheckError("alerts were not checked", "pillarbox doctor --prometheus http://HOST:9090")

    context.failures.raise_if_unavailable_or_timed_out(url)
    try:
        with open_url(f"{url.rstrip('/')}/api/v1/{path}", timeout=REQUEST_TIMEOUT) as response:
            return msgspec.json.decode(response.read(_MAX_RESPONSE_BYTES), type=response_type).data
    except (OSError, ValueError, HTTPException, msgspec.DecodeError) as error:
        message = f"The request to Prometheus at {url} failed: {error}."
        unavailable = PrometheusUnavailableError(add_proxy_advice(message, url))
        raise context.failures.record_unavailable(url, unavailable) from error
