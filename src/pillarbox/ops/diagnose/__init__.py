"""From facts to findings. Pure: no database, no clock. A new cause is a function, a line here, and a runbook."""

from __future__ import annotations

from dataclasses import replace
from importlib.resources import files
from typing import Final, get_args

from pillarbox.errors import ConfigError
from pillarbox.ops.diagnose import database, events, log, relays
from pillarbox.ops.facts import Facts, Finding, Severity

RULES: Final = (
    database.unread,
    database.locks,
    database.went_back,
    log.lost,
    log.unreadable,
    log.skipped_by_debezium,
    relays.crash_loop,
    relays.in_trouble,
    relays.missing,
    relays.broker_changed,
    log.retention,
    log.incomplete,
    log.recovered,
    log.failover,
    events.destinations,
    events.orphans,
    events.dead_letters,
    events.held_keys,
    events.retries,
    events.consumers,
)
"""Causes before their consequences."""

CAUSES: Final = (
    *("database-away", "access-refused", "partial-view", "lock", "went-back"),
    *("crash-loop", "broker-away", "relay-stalled", "no-relay", "backlog", "wrong-broker", "broker-changed"),
    *("log-lost", "log-unreadable", "log-retention", "log-incomplete", "log-recovered", "log-failover", "cdc-skipped"),
    *("destination-missing", "too-few-replicas", "destination-refuses", "orphans"),
    *("dead-letters", "held-keys", "retries", "consumer-dead-letters", "effects-in-doubt"),
)

SETTLED_BY_HAND: Final = ("went-back", "log-incomplete", "broker-changed", "consumer-dead-letters")
"""Causes whose end the database cannot always see."""

_STOP_RELAYS: Final = {
    *("lock", "crash-loop", "broker-away", "access-refused", "relay-stalled", "no-relay"),
    *("log-lost", "log-unreadable", "wrong-broker"),
}
_ACK_LASTS: Final = 4 * 3600.0


def diagnose(facts: Facts) -> list[Finding]:
    """All that is wrong, the gravest first; nothing when all is well."""
    found = [finding for rule in RULES for finding in rule(facts)]
    if not any(one.cause in _STOP_RELAYS for one in found):
        found += relays.backlog(facts)
    found += relays.missing_in_other_schemas(facts)  # added last: it does not explain this outbox's backlog
    return sorted((_acknowledged(one, facts) for one in found), key=lambda one: get_args(Severity).index(one.severity))


def runbooks() -> list[str]:
    """The names of all runbooks: one for each cause, and some for planned work."""
    return sorted(one.name.removesuffix(".md") for one in files("pillarbox.ops").joinpath("runbooks").iterdir())


def runbook(name: str) -> str:
    """As Markdown. ConfigError (PB-001) when there is none of this name."""
    if name not in runbooks():
        raise ConfigError(f"There is no runbook {name!r}.", fix=f"Choose from {', '.join(runbooks())}.")
    return files("pillarbox.ops").joinpath("runbooks").joinpath(f"{name}.md").read_text(encoding="utf-8")


def _acknowledged(finding: Finding, facts: Facts) -> Finding:
    """An acknowledgement from before it began was meant for an earlier one."""
    lasts = _ACK_LASTS if finding.since is None else min(_ACK_LASTS, facts.age(finding.since))
    acks = (one for one in facts.notes if (one.kind, one.subject) == ("ack", finding.cause))
    return replace(finding, ack=next((one for one in acks if facts.age(one.reported_at) <= lasts), None))
