"""Findings about some of the events, while the relays work: refused, given up, held, forgotten."""

from __future__ import annotations

import re
from collections.abc import Iterator
from shlex import join
from typing import Final

from pillarbox.ops.diagnose.wording import LATE, REFUSED
from pillarbox.ops.facts import Facts, Finding
from pillarbox.wording import counted

MOST: Final = 5
"""Findings of one cause; the commands list the rest."""

_DESTINATIONS: Final = (
    (REFUSED, "access-refused", "The relay may not write to {!r}", "Give the relay's user the right."),
    (
        re.compile(
            r"unknown[_ ](topic|partition)|no (such )?(topic|exchange|queue|stream)|not exist|unroutable|not_found",
            re.I,
        ),
        "destination-missing",
        "The broker has no place for events to {!r}",
        "Create the topic, the stream, or the exchange with a queue bound to it.",
    ),
    (
        re.compile(r"replicas|in.sync|leader", re.I),
        "too-few-replicas",
        "{!r} is short of replicas",
        "Bring the missing brokers back.",
    ),
    (re.compile(""), "destination-refuses", "{!r} refuses its events", "Mend what the broker complains of."),
)


def destinations(facts: Facts) -> Iterator[Finding]:
    """The broker answers, and takes nothing for one destination."""
    waiting = {one.name: one for one in facts.backlog.destinations} if facts.backlog else {}
    troubles = {one.destination: (one.error, one.since) for one in facts.failures if one.state == "OUTAGE"}
    troubles |= {one.destination: (one.reason, one.since) for one in facts.holds if one.mode == "outage"}
    for name, (reason, since) in [*troubles.items()][:MOST]:
        cause, title, advice = next(
            rest for words, *rest in _DESTINATIONS if words.search(reason.replace(f"'{name}'", ""))
        )
        size = waiting.get(name)
        yield Finding(
            cause,
            "critical",
            title.format(name),
            f"{advice} The events wait uncharged, and go by themselves within 15 s.",
            [join(["pillarbox", "held", "list", "--destination", name])],
            [reason],
            since,
            size.waiting if size else None,
            size.keys if size else None,
            name,
        )


def dead_letters(facts: Facts) -> Iterator[Finding]:
    """One finding for each reason. Of many, each reason has the share that it has among the newest."""
    groups = [one for one in facts.failures if one.state == "DEAD"]
    scale = max(1.0, facts.count("DEAD") / max(1, sum(one.events for one in groups)))
    for one in groups[:MOST]:
        events = round(one.events * scale)
        title = f"{'About ' if scale > 1 else ''}{counted(events, 'dead letter')}"
        if one.event_id is None:
            title, advice = f"{title} without an event", "The events were deleted by hand. Bury what is left:"
            commands = ["pillarbox dead bury --without-event --reason TEXT"]
        else:
            title, advice = (
                f"{title} of type {one.event_type!r} for {one.destination!r}",
                "Look at one, remove the cause, then replay:",
            )
            which = join(["--destination", one.destination, "--type", one.event_type])
            commands = [
                join(["pillarbox", "dead", "show", one.event_id]),
                f"pillarbox dead replay {which} --reason TEXT",
            ]
        yield Finding(
            "dead-letters",
            "warning",
            title,
            advice,
            commands,
            [one.error],
            one.since,
            events,
            one.keys,
            one.destination,
        )
    if rest := groups[MOST:]:
        title = f"Dead letters of {counted(len(rest), 'more kind')}"
        events = round(sum(one.events for one in rest) * scale)
        yield Finding(
            "dead-letters", "warning", title, "List them:", ["pillarbox dead list --by reason"], events=events
        )


def held_keys(facts: Facts) -> Iterator[Finding]:
    """Later events wait behind a dead letter, for as long as nobody decides."""
    waiting = {one.name: one.waiting for one in facts.backlog.destinations} if facts.backlog else {}
    held = [one for one in facts.holds if one.mode == "dead" and one.destination in waiting and facts.count("HELD")]
    for one in held[:MOST]:
        single = ["--key", one.key] if one.keys == 1 and one.key else []
        which = join(["--destination", one.destination, *single])
        yield Finding(
            "held-keys",
            "critical",
            f"Events for {one.destination!r} wait behind "
            + (f"a dead letter of key {one.key!r}" if single else f"dead letters of {counted(one.keys, 'key')}"),
            "Remove the cause and replay, which keeps the order. Or go on without it: `pillarbox held skip KEY`.",
            [f"pillarbox held list {which}", f"pillarbox dead replay {which} --reason TEXT"],
            [one.reason],
            one.since,
            min(waiting[one.destination], facts.count("HELD")),
            one.keys,
            one.destination,
        )


def retries(facts: Facts) -> Iterator[Finding]:
    """Not given up yet."""
    for one in [one for one in facts.failures if one.state == "RETRY" and facts.age(one.since) > LATE][:MOST]:
        yield Finding(
            "retries",
            "notice",
            f"Sends of {one.event_type!r} to {one.destination!r} fail and are tried again",
            "They end as sent or as dead letters; later events of their keys wait until then. Look at one:",
            [join(["pillarbox", "trace", one.event_id or ""])],
            [one.error],
            one.since,
            one.events,
            one.keys,
            one.destination,
        )


def orphans(facts: Facts) -> Iterator[Finding]:
    """No relay will ever see them."""
    if found := facts.orphans:
        yield Finding(
            "orphans",
            "critical",
            f"At least {counted(found.events, 'event')} will never be sent",
            "Rows were deleted by hand, or a writer leaves out outbox_ready. Count them all, then put them back:",
            ["pillarbox requeue --dry-run", "pillarbox requeue --reason TEXT"],
            [f"events in rows {found.first_id:,} to {found.last_id:,} have neither work nor a receipt"],
            found.since,
            found.events,
        )


def consumers(facts: Facts) -> Iterator[Finding]:
    """From the inboxes."""
    for one in facts.set_aside[:MOST]:
        which = join(["--consumer", one.consumer, "--source", one.source])
        yield Finding(
            "consumer-dead-letters",
            "warning",
            f"Consumer {one.consumer!r} gave up {counted(one.events, 'event')} of {one.source!r}",
            "Resolve the effect if it is still in doubt, then replay:"
            if "PB-044" in one.reason
            else "Look at them, mend the handler, then replay:",
            [f"pillarbox dead-letters list {which}", f"pillarbox dead-letters replay {which} --all --reason TEXT"],
            [one.reason],
            one.since,
            one.events,
            subject=one.consumer,
        )
    for name, effects, since in facts.in_doubt[:MOST]:
        yield Finding(
            "effects-in-doubt",
            "warning",
            f"Consumer {name!r} has {counted(effects, 'effect')} in doubt",
            "Ask the other side whether each call took place, and say so with `pillarbox effects resolve`.",
            [join(["pillarbox", "effects", "list", "--consumer", name])],
            since=since,
            events=effects,
            subject=name,
        )
