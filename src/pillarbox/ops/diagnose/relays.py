"""Findings about relays: there is none, they cannot work, they crash, or they are too slow."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from pillarbox.ops.diagnose.log import OF_LOG
from pillarbox.ops.diagnose.wording import LATE, REFUSED, runs
from pillarbox.ops.facts import Facts, Finding, RelayFacts
from pillarbox.wording import counted

SILENT: Final = 7.0
"""Seconds in which a relay with work has settled some, or has said why not."""

CRASHES: Final = 2
"""Crashes in a row that are no accident."""

_SWITCH_BROKER: Final = "pillarbox switch-broker --broker URL --reason TEXT"

_TROUBLE: Final = {
    "broker-away": (
        "The broker is out of reach",
        "Bring the broker back. Nothing is lost or charged, and the relays go on by themselves.",
    ),
    "wrong-broker": (
        "A relay is configured for the wrong broker",
        "It publishes nothing. Correct its broker URL, or move the outbox to that broker deliberately:",
    ),
    "access-refused": (
        "A server refuses the relay's login",
        "Give the relays the current password and restart them, or give their user its rights back.",
    ),
    "relay-stalled": (
        "A relay runs, but gets nothing done",
        "Mend what it waits for. If that is not the database, restart it: nothing is lost.",
    ),
}


def in_trouble(facts: Facts) -> Iterator[Finding]:
    """What relays say of themselves. One that the database has locked out counts until another one works."""
    living = _living(facts)
    groups: dict[str, list[RelayFacts]] = defaultdict(list)
    for one in living or [one for one in facts.relays[:1] if one.state == "refused"]:
        if OF_LOG.search(one.reason):
            continue
        if one.state == "wrong-broker":
            groups["wrong-broker"].append(one)
        elif REFUSED.search(one.reason):
            groups["access-refused"].append(one)
        elif one.state == "broker-outage":
            groups["broker-away"].append(one)
        elif one.state != "working" and not facts.locks:
            groups["relay-stalled"].append(one)
    for cause, relays in groups.items():
        evidence = [f"relay {one.relay_id}: {one.reason}" for one in relays[:3]]
        since = min(one.state_since for one in relays)
        command = _SWITCH_BROKER if cause == "wrong-broker" else "pillarbox doctor"
        yield _sized(Finding(cause, "critical", *_TROUBLE[cause], [command], evidence, since), facts)


def broker_changed(facts: Facts) -> Iterator[Finding]:
    """The broker reported a new cluster ID. The finding remains until an operator closes it."""
    closed = [note.reported_at for note in facts.notes if (note.kind, note.subject) == ("settled", "broker-changed")]
    changes = [note for note in facts.notes if note.kind == "broker-changed"]
    if changes := [note for note in changes if all(at < note.reported_at for at in closed)]:
        yield Finding(
            "broker-changed",
            "warning",
            "The broker's identity has changed",
            "If the broker was re-created, its unconsumed messages are lost. Check for them, then close this finding:",
            ["pillarbox reconcile --since 1h", "pillarbox ack broker-changed --settled --reason TEXT"],
            [f"relay {note.reported_by} {note.body}" for note in changes[:3]],
            min(note.reported_at for note in changes),
        )


def missing(facts: Facts) -> Iterator[Finding]:
    """Nobody is registered, or those that are have fallen silent, or they leave partitions to nobody."""
    if facts.unread.keys() & {"relays", "partitions"} or facts.locks or facts.mode == "cdc":
        return
    living = _living(facts)
    late = [one for one in facts.partitions if facts.age(one.oldest) > SILENT]
    silent = [one for one in living if is_silent(one, facts)]
    since = min((one.oldest for one in late if one.oldest), default=None)
    evidence = [
        f"relay {one.relay_id} has been silent for {facts.age(one.heard_at):.0f} s (killed, frozen, or cut off from the"
        f" database); its partitions {runs(one.partitions)} are free in {-facts.age(one.alive_until):.0f} s"
        for one in silent[:3]
    ]
    if len(silent) == len(living):
        last = [f"the lease of relay {one.relay_id} ended at {one.alive_until:%F %T} UTC" for one in facts.relays[:1]]
        finding = Finding(
            "no-relay",
            "critical" if late or facts.count("READY", "RETRY") else "warning",
            "No relay is at work",
            "Start one. If one runs, its log says why it does not reach this database.",
            ["pillarbox relay"],
            evidence or last or ["no relay is registered"],
            since or next((one.alive_until for one in facts.relays), None),
        )
        yield _sized(finding, facts)
        return
    unowned = [one.number for one in late if not one.owner and facts.age(one.leased_until) > SILENT]
    if unowned and all(facts.age(one.started_at) > SILENT for one in living):
        evidence.append(f"partitions {runs(unowned)} are free, and no relay takes them")
    if evidence:
        advice = "The other relays take over when its lease has ended. Watch that they do:"
        title = "A relay stands still, and its partitions wait"
        yield _sized(
            Finding("relay-stalled", "critical", title, advice, ["pillarbox status --watch 2"], evidence, since), facts
        )


def missing_in_other_schemas(facts: Facts) -> Iterator[Finding]:
    """Report events that were stored in another schema's outbox, which no relay has ever read."""
    if facts.schemas_without_relay:
        yield Finding(
            "no-relay",
            "critical",
            "Events are waiting in another schema that has no relay",
            "Start a relay for each schema. To share one outbox between tenants, pass its schema to Outbox.",
            ["pillarbox relay --database 'URL?options=-csearch_path%3DSCHEMA'"],
            [f"no relay has ever read the outbox in schema {schema!r}" for schema in facts.schemas_without_relay],
            subject="other schemas",
        )


def crash_loop(facts: Facts) -> Iterator[Finding]:
    """The partitions, and the rows among which the culprit is. The newest crash is not yet in the table."""
    gone = set() if facts.locks else {"", *(one.relay_id for one in facts.relays if is_silent(one, facts))}
    by_now = [one._replace(crashes=one.crashes + (one.under_way and one.owner in gone)) for one in facts.partitions]
    hit = [one for one in by_now if one.crashes >= CRASHES and (one.first_id or 0) <= one.recovery_max_id]
    if not hit:
        return
    hit.sort(key=lambda one: -one.crashes)
    yield Finding(
        "crash-loop",
        "critical",
        f"Relays keep dying while they send: {hit[0].crashes} times in a row",
        "Keep starting the relay: it narrows the batch down, and makes a dead letter of an event that kills it.",
        ["pillarbox relay", "pillarbox dead list --error crash-loop"],
        [
            f"partition {one.number}: {one.crashes} crashes with rows {one.first_id or 1:,} to"
            f" {one.recovery_max_id:,} under way"
            for one in hit[:4]
        ],
        hit[0].oldest,
        facts.count("READY"),
    )


def backlog(facts: Facts) -> Iterator[Finding]:
    """For relays that nothing stops, and that are late all the same."""
    since = min((one.oldest for one in facts.partitions if one.oldest), default=None)
    if facts.age(since) <= LATE:
        return
    recent = [one for one in facts.minutes if facts.age(one.at) <= 120]
    running = max((facts.age(one.state_since) for one in _living(facts)), default=1.0)
    window = max(1.0, facts.age(recent[0].at)) if recent else 1.0
    sent = sum(one.sent for one in recent) / window
    evidence = [
        f"about {facts.written:,.0f} events a second are written, and {sent:,.0f} sent by"
        f" {counted(len(_living(facts)), 'relay')}"
    ]
    if facts.written > sent > 0 and running >= window:  # an outage within it says nothing about their speed
        advice = "Add relays, unless the database or the broker is at its limit."
        if facts.log is not None:
            advice = "One relay reads the log. To share the work, run `pillarbox init --source polling` and add relays."
        found = Finding("backlog", "warning", "Writers are faster than the relays", advice, ["pillarbox relay"])
    else:
        found = Finding(
            "backlog", "notice", "The relays are behind", "Watch the backlog shrink:", ["pillarbox status --watch 2"]
        )
    yield _sized(replace(found, evidence=evidence, since=since), facts)


def is_silent(relay: RelayFacts, facts: Facts) -> bool:
    """It has work, and has neither done any nor said why."""
    behind = any(one.owner == relay.relay_id and facts.age(one.oldest) > SILENT for one in facts.partitions)
    return behind and relay.state == "working" and facts.age(relay.heard_at) > SILENT


def _living(facts: Facts) -> list[RelayFacts]:
    return [one for one in facts.relays if one.alive_until > facts.now]


def _sized(finding: Finding, facts: Facts) -> Finding:
    if facts.backlog is None:
        return finding
    return replace(
        finding, events=facts.count("READY", "RETRY", "HELD"), keys=sum(one.keys for one in facts.backlog.destinations)
    )
