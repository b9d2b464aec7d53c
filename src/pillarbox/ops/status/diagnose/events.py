"""Findings about events that are stuck although the relays work normally."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from difflib import SequenceMatcher
from typing import Final

from pillarbox.events.destination import is_task
from pillarbox.ops.sql.findings import Finding
from pillarbox.ops.sql.snapshot import LATE_SECONDS, Facts
from pillarbox.ops.sql.systems import hide_if_masked
from pillarbox.ops.status.causes import CAUSES
from pillarbox.support.text.commands import quote_arguments, shell_quote
from pillarbox.support.text.i18n import gettext, ngettext

MAX_FINDINGS_PER_CAUSE: Final = 5


def check_destinations(facts: Facts) -> Iterator[Finding]:
    """Report destinations whose events wait while the relays continue to publish to others."""
    backlogs = {backlog.name: backlog for backlog in facts.backlog.destinations} if facts.backlog else {}

    outages = {}
    for group in facts.failures:
        if group.state == "OUTAGE":
            outages[group.destination] = (group.cause, group.error, group.since)
    for hold in facts.holds:
        if hold.mode == "outage":
            outages[hold.destination] = (hold.cause, hold.reason, hold.since)

    known = {*facts.known_destinations, *(consumer.source for consumer in facts.consumers)}
    for name, (stored_cause, error, since) in list(outages.items())[:MAX_FINDINGS_PER_CAUSE]:
        cause = stored_cause or "destination-rejects"
        title, fix = _describe_outage(name, cause)
        backlog = backlogs.get(name)
        advice = gettext(
            "{fix} Publishing then resumes, usually within 15 s. Waiting does not count as an attempt.", fix=fix
        )
        commands = [shell_quote("pillarbox", "failures", "list", "--destination", name)]

        # Kafka answers "not authorized" for a topic that does not exist, unless the user may use that name.
        may_be_misspelled = cause not in (
            "too-few-replicas",
            "not-durable",
            "unroutable",
            "broker-unavailable",
            "no-broker",
        )
        intended = find_intended(name, known) if may_be_misspelled else None
        if intended:
            advice = gettext(
                "Did you mean {intended!r}? Then correct the application and redirect the waiting events."
                " Otherwise: {fix}",
                intended=intended,
                fix=fix,
            )
            commands.insert(0, f"pillarbox redirect {quote_arguments(name, intended, options='--reason TEXT')}")
        elif cause == "destination-missing":
            advice = gettext(
                "If the name is misspelled, correct the application, and move the waiting events with"
                " `pillarbox redirect WRONG RIGHT --reason TEXT`. Otherwise: {fix}",
                fix=advice,
            )

        evidence = [error]
        if cause == "unroutable":  # Each routing key has its own error. The runbook is that of a missing destination.
            unroutable = (group for group in facts.failures if (group.destination, group.cause) == (name, cause))
            evidence = list(dict.fromkeys([error, *(group.error for group in unroutable)]))[:MAX_FINDINGS_PER_CAUSE]
            cause = "destination-missing"
        elif cause not in CAUSES:  # A relay of a newer release has stored it.
            cause = "destination-rejects"

        yield Finding(
            cause=cause,
            severity="critical",
            title=title,
            advice=advice,
            commands=commands,
            evidence=evidence,
            since=since,
            events=backlog.waiting if backlog else None,
            keys=backlog.keys if backlog else None,
            subject=name,
        )


def find_intended(name: str, known: Collection[str]) -> str | None:
    """Return the known destination of which `name` is probably a misspelling.

    At most two characters may differ, or one in a short name. Names with different numbers are never confused.

    >>> find_intended("ordres", ["orders", "offers"]), find_intended("orders.v2", ["orders.v1"])
    ('orders', None)
    """

    def count_differences(other: str) -> int:
        blocks = SequenceMatcher(None, name.lower(), other.lower(), autojunk=False).get_matching_blocks()
        return max(len(name), len(other)) - sum(block.size for block in blocks)

    if name in known:  # The destination has worked before, or a consumer reads it.
        return None

    digits = list(filter(str.isdigit, name))
    candidates = [other for other in known if list(filter(str.isdigit, other)) == digits]
    if not candidates:
        return None

    differences, closest = min((count_differences(other), other) for other in candidates)
    max_differences = 2 if len(name) > 8 else 1
    return closest if differences <= max_differences else None


def _describe_outage(name: str, cause: str) -> tuple[str, str]:
    """Return the title and the fix for an outage of the destination `name`."""
    match cause:
        case "access-denied":
            title = gettext("The relay is not allowed to publish to {name!r}", name=name)
            return title, gettext("Grant the permission to the relay's user.")
        case "destination-missing":
            title = gettext("Destination {name!r} does not exist on the broker", name=name)
            fix = gettext("Create the topic, stream or queue. On RabbitMQ, run `pillarbox init` for its consumers.")
            return title, fix
        case "unroutable" if is_task(name):
            title = gettext("No queue accepts some tasks for {name!r}", name=name)
            return title, gettext("Add a queue with a matching routing key to task_queues, and start its workers.")
        case "unroutable":
            title = gettext("No queue accepts some events of the exchange {name!r}", name=name)
            return title, gettext("Bind a queue to the routing key, or run `pillarbox init` for the consumers.")
        case "broker-unavailable":
            return gettext("The broker of {name!r} is unavailable", name=name), gettext("Restore the broker.")
        case "no-broker" if is_task(name):
            title = gettext("A relay cannot send the tasks for {name!r}", name=name)
            fix = gettext(
                "Name their application in the setting `tasks` of every relay, or correct it as the error says."
                " Then restart the relays."
            )
            return title, fix
        case "no-broker":
            title = gettext("A relay has no broker for the events of {name!r}", name=name)
            return title, gettext("Set `broker` for every relay, and restart the relays.")
        case "not-durable":
            title = gettext("Destination {name!r} could lose what it confirms", name=name)
            return title, gettext("Change the setting that the error names, or accept the risk as it describes.")
        case "too-few-replicas":
            title = gettext("Destination {name!r} has too few replicas", name=name)
            return title, gettext("Restart the brokers that are down.")

    title = gettext("Destination {name!r} rejects its events", name=name)
    return title, gettext("Fix the problem that the broker reports.")


def check_dead_letters(facts: Facts) -> Iterator[Finding]:
    """Report dead letters, grouped by error."""
    groups = [group for group in facts.failures if group.state == "DEAD"]
    # If there are many dead letters, the groups contain only the newest ones. Scale their sizes up to the total count.
    scale = max(1.0, facts.count("DEAD") / max(1, sum(group.events for group in groups)))
    for group in groups[:MAX_FINDINGS_PER_CAUSE]:
        count = round(group.events * scale)
        if scale > 1:
            count_text = ngettext("About {n:,} dead letter", "About {n:,} dead letters", count)
        else:
            count_text = ngettext("{n:,} dead letter", "{n:,} dead letters", count)

        if group.event_id is None:
            title = gettext("{dead_letters} without an event", dead_letters=count_text)
            advice = gettext("The events were deleted manually. Discard the remaining rows.")
            commands = ["pillarbox failures discard --without-event --reason TEXT"]
        else:
            title = gettext(
                "{dead_letters} of type {type!r} for {destination!r} in the relay",
                dead_letters=count_text,
                type=group.event_type,
                destination=group.destination,
            )
            advice = gettext("Inspect one of them, fix the cause, then replay them.")
            selection = shell_quote("--destination", group.destination, "--type", group.event_type)
            commands = [
                f"pillarbox failures show {quote_arguments(group.event_id)}",
                f"pillarbox failures replay {selection} --reason TEXT",
            ]

        yield Finding(
            cause="dead-letters",
            severity="warning",
            title=title,
            advice=advice,
            commands=commands,
            evidence=[group.error],
            since=group.since,
            events=count,
            keys=group.keys,
            subject=group.destination,
        )

    if remaining := groups[MAX_FINDINGS_PER_CAUSE:]:
        yield Finding(
            cause="dead-letters",
            severity="warning",
            title=ngettext("{n:,} more group of dead letters", "{n:,} more groups of dead letters", len(remaining)),
            advice=gettext("List all dead letters by reason."),
            commands=["pillarbox failures list --group-by reason"],
            events=round(sum(group.events for group in remaining) * scale),
        )


def check_held_keys(facts: Facts) -> Iterator[Finding]:
    """Report events that are held behind a dead letter with the same key. Only an operator can release them."""
    if facts.backlog is None or not facts.count("HELD"):
        return

    waiting_counts = {backlog.name: backlog.waiting for backlog in facts.backlog.destinations}
    holds = [hold for hold in facts.holds if hold.mode == "dead" and hold.destination in waiting_counts]
    for hold in holds[:MAX_FINDINGS_PER_CAUSE]:
        if hold.keys == 1 and hold.key:
            selection = shell_quote("--destination", hold.destination, "--key", hold.key)
            title = gettext(
                "Events for {destination!r} are held behind a dead letter of key {key!r}",
                destination=hold.destination,
                key=hold.key,
            )
        else:
            selection = shell_quote("--destination", hold.destination)
            title = ngettext(
                "Events for {destination!r} are held behind dead letters of {n:,} key",
                "Events for {destination!r} are held behind dead letters of {n:,} keys",
                hold.keys,
                destination=hold.destination,
            )

        one_key = [] if hold.keys == 1 and hold.key else ["--key", "KEY"]
        yield Finding(
            cause="held-keys",
            severity="critical",
            title=title,
            advice=gettext(
                "Fix the cause and replay the dead letter, which preserves the order."
                " To continue without it, run `{command}`.",
                command=f"pillarbox failures discard {selection} {shell_quote(*one_key, '--reason', 'TEXT')}",
            ),
            commands=[f"pillarbox failures list {selection}", f"pillarbox failures replay {selection} --reason TEXT"],
            evidence=[hold.reason],
            since=hold.since,
            events=min(waiting_counts[hold.destination], facts.count("HELD")),
            keys=hold.keys,
            subject=hold.destination,
        )


def check_retries(facts: Facts) -> Iterator[Finding]:
    """Report events that have been failing for a while but still have attempts left."""
    groups = [group for group in facts.failures if group.state == "RETRY" and facts.age(group.since) > LATE_SECONDS]
    for group in groups[:MAX_FINDINGS_PER_CAUSE]:
        yield Finding(
            cause="retries",
            severity="notice",
            title=gettext(
                "Publishing {type!r} to {destination!r} failed and is being retried",
                type=group.event_type,
                destination=group.destination,
            ),
            advice=gettext(
                "Each event will be published or become a dead letter. Later events with the same key are held."
            ),
            commands=[f"pillarbox trace {quote_arguments(group.event_id or '')}"],
            evidence=[group.error],
            since=group.since,
            events=group.events,
            keys=group.keys,
            subject=group.destination,
        )


def check_orphans(facts: Facts) -> Iterator[Finding]:
    """Report orphans. No relay will read them."""
    if orphans := facts.orphans:
        yield Finding(
            cause="orphans",
            severity="critical",
            title=ngettext(
                "At least {n:,} event will never be published",
                "At least {n:,} events will never be published",
                orphans.events,
            ),
            advice=gettext(
                "Rows were deleted manually, or a writer does not insert into pillarbox_ready."
                " Count the affected events, then requeue them."
            ),
            commands=["pillarbox requeue --dry-run", "pillarbox requeue --reason TEXT"],
            evidence=[f"events in rows {orphans.first_id:,} to {orphans.last_id:,} are not queued and have no receipt"],
            since=orphans.since,
            events=orphans.events,
        )


def check_effects(facts: Facts) -> Iterator[Finding]:
    """Report the consumers' effects in doubt (external calls with an unknown outcome)."""
    for consumer, count, since, is_exact in facts.effects_in_doubt[:MAX_FINDINGS_PER_CAUSE]:
        if is_exact:
            title = ngettext(
                "Consumer {consumer!r} has {n:,} effect in doubt",
                "Consumer {consumer!r} has {n:,} effects in doubt",
                count,
                consumer=consumer,
            )
        else:
            title = gettext("Consumer {name!r} has at least {count:,} effects in doubt", name=consumer, count=count)

        databases = {beat.database for view in facts.consumers if view.name == consumer for beat in view.heartbeats}
        is_elsewhere = databases and facts.database not in databases
        selection = ["--database", hide_if_masked(facts.urls.get(min(databases), "URL"))] if is_elsewhere else []
        yield Finding(
            cause="effects-in-doubt",
            severity="warning",
            title=title,
            advice=gettext(
                "Check with the external service whether each call took effect,"
                " and record the result with `pillarbox effects resolve`."
            ),
            commands=[shell_quote("pillarbox", "effects", "list", "--consumer", consumer, *selection)],
            since=since,
            events=count if is_exact else None,
            subject=consumer,
        )
