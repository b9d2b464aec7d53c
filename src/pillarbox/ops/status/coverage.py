"""Describe what a status covers, so that "healthy" claims only what was checked. These functions do no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from pillarbox.events.destination import is_task
from pillarbox.ops.sql.snapshot import Facts
from pillarbox.support.text.i18n import gettext, ngettext


def list_checked(facts: Facts) -> Iterator[str]:
    """Yield a phrase for each part of the pipeline that was examined."""
    if facts.backlog:
        yield gettext("the outbox")
    if not facts.has_outbox and facts.database not in facts.unread_inboxes:
        yield gettext("the inbox (this database has no outbox)")
    if facts.has_outbox and facts.mode != "debezium" and "relays" not in facts.read_errors:
        yield ngettext("{n} relay", "{n} relays", len(facts.active_relays()))

    if names := _join(name for name, _ in facts.missed):
        yield gettext("a sample of the events for {names}", names=names)
    if names := _join(consumer.name for consumer in facts.consumers if consumer.subscription):
        yield gettext("the lag of {names}", names=names)

    with_known_handlers = (
        consumer.name for consumer in facts.consumers if consumer.heartbeats and not consumer.is_parked_unknown
    )
    if names := _join(with_known_handlers):
        yield gettext("the handlers of {names}", names=names)


def list_not_checked(facts: Facts) -> Iterator[str]:
    """Yield a phrase for each part of the pipeline that could not be examined, with the reason."""
    if facts.mode == "debezium":
        yield gettext("the Debezium connector (run `pillarbox debezium check`)")

    if facts.locks is None or None in facts.handler_blockers.values():
        yield gettext("database locks: MySQL cannot list its sessions while a statement contains an emoji (error 3854)")

    if facts.broker_problem:
        yield gettext("consumers on the broker: {reason}", reason=facts.broker_problem)
    elif names := _join(consumer.name for consumer in facts.consumers if not consumer.subscription):
        yield gettext("the lag of {names}: not found on this broker", names=names)

    if names := _join(consumer.name for consumer in facts.consumers if consumer.has_events_of_unknown_age):
        yield gettext("how long the events for {names} have waited: the broker does not report it", names=names)

    if names := _join(facts.unread_inboxes):
        yield gettext("the handlers and dead letters in {names}: the inbox could not be read", names=names)
    elif names := _join(consumer.name for consumer in facts.consumers if not consumer.heartbeats):
        yield gettext(
            "the handlers and dead letters of {names}: no heartbeat found; add the database with `--inbox URL`",
            names=names,
        )

    if names := _join(consumer.name for consumer in facts.consumers if consumer.may_drop):
        yield gettext("whether {names} missed events: the failure policy can drop or postpone them", names=names)

    for consumer in facts.consumers:
        # Only the producer's outbox shows which names are in use, so a consumer's own status cannot find a typo.
        if consumer.has_received_nothing and consumer.source not in facts.destinations:
            yield gettext(
                "whether {source!r} is spelled correctly: {name} has received nothing from it",
                source=consumer.source,
                name=consumer.name,
            )

    failing = (consumer.name for consumer in facts.consumers if consumer.has_only_failed and not consumer.parked)
    if names := _join(failing):
        yield gettext("whether the handlers of {names} work: they have only failed in the last hour", names=names)

    if facts.forced_prune:
        yield gettext(
            "whether events were processed twice after `prune --force` (run `pillarbox reconcile --applied NAME=SQL`)"
        )

    task_queues = [name for name in facts.destinations if is_task(name)]
    if task_queues:
        yield gettext("whether workers run the tasks that were sent to {names}", names=_join(task_queues))

    has_only_tasks = bool(task_queues) and len(task_queues) == len(facts.destinations)
    if not (facts.consumers or facts.unread_inboxes or has_only_tasks):
        yield gettext("whether events are handled: no consumer was found")
    elif names := _join(facts.unconsumed):
        yield gettext("whether the events of {names} are handled: no consumer was found", names=names)

    if names := _join(facts.retired):
        yield gettext("{names}: retired by an operator", names=names)


def _join(names: Iterable[str]) -> str:
    unique = list(dict.fromkeys(names))
    if len(unique) > 10:
        return ", ".join(unique[:10]) + ", …"
    return ", ".join(unique)
