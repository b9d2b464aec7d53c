"""Turn the facts about one event into a timeline and a verdict. These functions do no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Literal

from pillarbox.db.sql.deliveries import DeliveryState
from pillarbox.db.sql.states import STATE_NAMES
from pillarbox.effects.sql.records import Resolution
from pillarbox.events.destination import is_task
from pillarbox.ops.search.trace.collect import ConsumerRecord, OutboxRecord, Presence, TraceFacts
from pillarbox.ops.sql.inbox import IN_DOUBT_STATES, EffectRow
from pillarbox.ops.sql.parked_health import ParkedRow
from pillarbox.ops.sql.systems import format_consumer_options
from pillarbox.support.text.commands import quote_arguments, shell_quote
from pillarbox.support.text.i18n import gettext

StepOutcome = Literal["good", "bad", "open", "operator"]
"""The step succeeded ("good"), failed ("bad"), is unfinished ("open"), or was an operator's action ("operator")."""


@dataclass(frozen=True, slots=True)
class Step:
    """One entry of an event's timeline.

    Attributes:
        at: The time, by the clock of the system where it happened. None if the step describes the current state.
        system: The name of the outbox, broker or consumer.
        detail: The server's error message or the operator's reason, verbatim.
    """

    at: datetime | None
    system: str
    description: str
    detail: str = ""
    outcome: StepOutcome = "good"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The conclusion about an event.

    Attributes:
        name: A stable identifier for scripts, such as "applied" or "dead".
        summary: The conclusion in words.
        command: The command to run next, if any.
        ok: True if no action is needed.
        unverified: True if nothing is known to be wrong, but no consumer is known to have applied the event either.
    """

    name: str
    summary: str
    command: str | None = None
    ok: bool = False
    unverified: bool = False


def build_verdict(facts: TraceFacts) -> Verdict:
    """Return the verdict. If no problem was found but a system did not respond, the verdict is "unknown"."""
    if facts.outbox and {delivery.state for delivery in facts.outbox.deliveries} == {"CANCELED"}:
        return Verdict("canceled", gettext("Canceled while it was scheduled. It will never be published."), ok=True)

    if facts.outbox and facts.outbox.event.is_erased:
        is_applied = any(consumer.applied_at and not consumer.is_discarded for consumer in facts.consumers)
        return Verdict("erased", gettext("Its payload was erased, so it cannot be published again."), ok=is_applied)

    if problem := next(_find_problems(facts), None):
        return problem

    unavailable = ", ".join(dict.fromkeys(gap.system for gap in facts.gaps if gap.failed))
    if unavailable:
        return Verdict("unknown", gettext("Unknown: no response from {systems}.", systems=unavailable))

    applied_by = ", ".join(consumer.name for consumer in facts.consumers if consumer.applied_at)
    if facts.outbox is None:
        return _verdict_when_not_in_outbox(facts, applied_by)

    for delivery in facts.outbox.deliveries:
        if delivery.state == "SCHEDULED":
            summary = gettext("Scheduled for {time:%F %T} UTC.", time=delivery.due_at)
            return Verdict("scheduled", summary, ok=True)

    late = [consumer for consumer in facts.consumers if consumer.expected and not consumer.applied_at]
    if late:
        names = ", ".join(consumer.name for consumer in late)
        if any(consumer.may_drop for consumer in late):
            summary = gettext("Published, but not handled by {consumers}. It waits, or was dropped.", consumers=names)
        else:
            summary = gettext("Published, but not yet handled by {consumers}.", consumers=names)
        return Verdict("not_applied", summary, _reconcile_command(facts.outbox))

    if applied_by:
        return Verdict("applied", gettext("Published, and handled by {consumers}.", consumers=applied_by), ok=True)

    if skipped_by := ", ".join(consumer.name for consumer in facts.consumers if consumer.is_skipped):
        summary = gettext(
            "Published before {consumers} started at the latest event, so it was skipped.", consumers=skipped_by
        )
        return Verdict("skipped", summary, ok=True)

    summary = gettext("The broker confirmed it. No consumer is known to have handled it.")
    return Verdict("sent", summary, "pillarbox status", unverified=True)


def _verdict_when_not_in_outbox(facts: TraceFacts, applied_by: str) -> Verdict:
    if not facts.has_outbox and applied_by:
        return Verdict("applied", gettext("Handled by {consumers}.", consumers=applied_by), ok=True)
    if not facts.has_outbox:
        return Verdict("not_found", gettext("Not found. No consumer has received it, or its inbox record was pruned."))

    if facts.archived_at and applied_by:
        summary = gettext("Pruned and archived; handled by {consumers}.", consumers=applied_by)
        return Verdict("archived", summary, ok=True)

    if facts.archived_at:
        return Verdict("archived", gettext("Pruned and archived."), unverified=True)

    if applied_by:
        summary = gettext(
            "Handled by {consumers}, but not in the outbox."
            " It was pruned, belongs to another outbox, or was lost in a restore.",
            consumers=applied_by,
        )
        return Verdict("not_in_outbox", summary, "pillarbox reconcile --since 1h")

    return Verdict("not_found", gettext("Not found. It was never committed, was pruned, or belongs to another outbox."))


def _find_problems(facts: TraceFacts) -> Iterator[Verdict]:
    deliveries = facts.outbox.deliveries if facts.outbox else ()
    # A consumer can fail an event before its receipt is written. The failure then matters more.
    deliveries = tuple(
        delivery for delivery in deliveries if delivery.state != "PENDING" or not delivery.has_failed_in_consumer
    )
    if facts.outbox and facts.outbox.by_debezium and deliveries and deliveries[0].state == "PENDING":
        summary = gettext("Committed. Debezium may have published it already; receipts are written later.")
        yield Verdict("pending", summary, "pillarbox debezium confirm")

    for state in ("ORPHAN", "DEAD", "HELD", "RETRY", "PENDING", "DISCARDED"):
        for delivery in deliveries:
            if delivery.state == state:
                yield _unpublished_verdict(delivery)

    for delivery, presence in facts.at_broker:
        if presence == "missing" and facts.outbox:
            summary = gettext(
                "The receipt points to {position}, but the broker does not have the event there.",
                position=_format_position(delivery),
            )
            yield Verdict("lost", summary, _reconcile_command(facts.outbox))

    for consumer in facts.consumers:
        will_be_retried = consumer.parked is not None and consumer.parked.state != "DEAD"  # That can end the doubt.
        for effect in consumer.effects:
            if effect.state in IN_DOUBT_STATES and not will_be_retried:
                summary = gettext(
                    "{consumer} started {step!r}, and the outcome is unknown.", consumer=consumer.name, step=effect.step
                )
                yield Verdict("in_doubt", summary, f"pillarbox effects show {quote_arguments(effect.effect_id)}")

        if consumer.parked:
            yield _parked_verdict(consumer.parked, format_consumer_options(consumer.name, consumer.inbox))

    for consumer in facts.consumers:
        if consumer.is_discarded:
            summary = gettext("Discarded by an operator. {consumer} will not apply it.", consumer=consumer.name)
            yield Verdict("consumer_discarded", summary)
        elif consumer.is_dropped:
            summary = gettext("Dropped by the failure policy of {consumer}.", consumer=consumer.name)
            yield Verdict("consumer_dropped", summary)


def _parked_verdict(parked: ParkedRow, selection: str) -> Verdict:
    consumer = parked.consumer
    state = _describe_parked(parked)
    match parked.state:
        case "DEAD":
            summary = gettext("Dead letter in {consumer}: {error}", consumer=consumer, error=parked.error)
            replay = f"pillarbox failures replay {quote_arguments(parked.event_id, options=selection)}"
            return Verdict("consumer_dead_letter", summary, replay)
        case "RETRY":
            summary = gettext("Retrying in {consumer}: {state}.", consumer=consumer, state=state)
            return Verdict("consumer_retry", summary, f"pillarbox failures list {selection}")
        case "HELD":
            summary = gettext("Held in {consumer}: {state}.", consumer=consumer, state=state)
            return Verdict("consumer_held", summary, f"pillarbox failures list {selection}")
        case _:
            summary = gettext("Pending in {consumer}: {state}.", consumer=consumer, state=state)
            return Verdict("not_applied", summary, "pillarbox status")


def _describe_parked(parked: ParkedRow) -> str:
    if parked.state == "DEAD":
        return gettext("no longer retried")
    if parked.is_claimed:
        return gettext("the events of its key are running")
    if parked.due_at is None:
        return gettext("behind a dead letter")
    if parked.state == "RETRY":
        return gettext("attempt {number} is due at {time:%F %T} UTC", number=parked.attempts + 1, time=parked.due_at)
    if parked.state == "HELD":
        return gettext("behind a failed event")
    return gettext("waiting for a worker")


def _unpublished_verdict(delivery: DeliveryState) -> Verdict:
    destination = delivery.destination.name
    event_id = delivery.event.event_id
    error = delivery.error

    match delivery.state:
        case "ORPHAN":
            summary = gettext("Not queued for {to} and has no receipt, so no relay will publish it.", to=destination)
            return Verdict("orphan", summary, f"pillarbox requeue {quote_arguments(event_id)}")
        case "DEAD":
            summary = gettext("Dead letter in the relay, for {to}: {error}", to=destination, error=error)
            return Verdict("dead", summary, f"pillarbox failures replay {quote_arguments(event_id)}")
        case "HELD":
            summary = gettext("Held in the relay, for {to}: {error}", to=destination, error=error)
            return Verdict("held", summary, f"pillarbox failures list --destination {shell_quote(destination)}")
        case "RETRY":
            summary = gettext("Retrying in the relay, for {to}: {error}", to=destination, error=error)
            return Verdict("retry", summary, f"pillarbox failures show {quote_arguments(event_id)}")
        case "DISCARDED":
            summary = gettext("Discarded by an operator. It will not be published to {to}.", to=destination)
            return Verdict("discarded", summary)
        case _:
            summary = gettext("Committed, and waiting for a relay to publish it to {to}.", to=destination)
            return Verdict("pending", summary, "pillarbox status")


def _reconcile_command(outbox: OutboxRecord) -> str:
    return f"pillarbox reconcile --since {outbox.event.recorded_at:%Y-%m-%dT%H:%M:%S}Z"


def build_timeline(facts: TraceFacts) -> tuple[Step, ...]:
    """Return the steps grouped by system, and in time order within each system.

    Sorting all steps by time would be misleading. The clocks differ, and a relay often records an event as published
    only after a consumer has applied it.
    """
    steps = _outbox_steps(facts.outbox) if facts.outbox else []
    if facts.archived_at:
        steps.append(Step(facts.archived_at, gettext("outbox"), gettext("pruned, and copied to pillarbox_archive")))

    steps += [_broker_step(delivery, presence) for delivery, presence in facts.at_broker]

    is_erased = facts.outbox is not None and facts.outbox.event.is_erased
    has_only_tasks = facts.outbox is not None and all(is_task(each.name) for each in facts.outbox.event.destinations)
    for consumer in facts.consumers:
        may_receive = consumer.may_receive and not has_only_tasks  # Workers run a task, and consumers never get it.
        has_history = consumer.applied_at or consumer.effects or consumer.parked or consumer.actions
        if may_receive or consumer.expected or has_history:
            steps += _sort_by_time(_consumer_steps(consumer, is_erased=is_erased))

    return tuple(steps)


def _outbox_steps(outbox: OutboxRecord) -> list[Step]:
    event = outbox.event
    destination_names = {
        destination_no: destination.name for destination_no, destination in enumerate(event.destinations)
    }
    history = []
    for attempt in outbox.attempts:
        destination = destination_names.get(attempt.destination_no)
        if attempt.outcome == "unknown":
            description = gettext("no response from {to} (relay {relay})", to=destination, relay=attempt.relay)
        else:
            description = gettext("rejected by {to} (relay {relay})", to=destination, relay=attempt.relay)
        history.append(Step(attempt.attempted_at, outbox.name, description, attempt.error, "bad"))

    for repair in outbox.repairs:
        destination = destination_names.get(repair.destination_no)
        user = repair.acted_by
        description = {
            "replay": gettext("replayed for {to} by {user}", to=destination, user=user),
            "retry": gettext("replayed for {to} by {user}", to=destination, user=user),
            "release": gettext("its key was released for {to} by {user}", to=destination, user=user),
            "discard": gettext("discarded for {to} by {user}", to=destination, user=user),
            "requeue": gettext("requeued for {to} by {user}", to=destination, user=user),
            "redirect": gettext("redirected to {to} by {user}", to=destination, user=user),
            "cancel": gettext("canceled for {to} by {user}", to=destination, user=user),
        }[repair.action]
        detail = f"{repair.reason} (was: {repair.error})"
        history.append(Step(repair.acted_at, outbox.name, description, detail, "operator"))

    added = gettext("{type} added and committed, row {row}", type=event.event_type, row=event.id)
    current_steps = [_delivery_step(delivery, outbox.name) for delivery in outbox.deliveries]
    return [Step(event.recorded_at, outbox.name, added), *_sort_by_time(history), *current_steps]


def _delivery_step(delivery: DeliveryState, outbox_name: str) -> Step:
    if delivery.state == "SENT":
        position = _format_position(delivery)
        description = gettext("published to {position} (relay {relay})", position=position, relay=delivery.relay)
        return Step(delivery.at, outbox_name, description)

    state = STATE_NAMES.get(delivery.state, delivery.state)
    destination = delivery.destination.name
    if delivery.due_at:
        description = gettext("{state} for {to}, due {time:%F %T}", state=state, to=destination, time=delivery.due_at)
    else:
        description = gettext("{state} for {to}", state=state, to=destination)

    since = delivery.at if delivery.state in ("DEAD", "HELD", "CANCELED") else None
    outcome: StepOutcome = "bad" if delivery.state in ("DEAD", "ORPHAN") else "open"
    return Step(since, outbox_name, description, delivery.error or "", outcome)


def _broker_step(delivery: DeliveryState, presence: Presence) -> Step:
    position = _format_position(delivery)
    if presence == "missing":
        return Step(None, gettext("broker"), gettext("not found at {position}", position=position), outcome="bad")

    if presence == "expired":
        description = gettext("removed by retention or compaction from {position}", position=position)
    else:
        description = gettext("read back at {position}", position=position)
    return Step(None, gettext("broker"), description)


def _effect_steps(effect: EffectRow, resolutions: Sequence[Resolution]) -> Iterator[Step]:
    """Yield the latest attempt with the state in which it ended, and the operators' decisions."""
    later = (resolution.previous_state for resolution in resolutions if resolution.resolved_at >= effect.started_at)
    state = next(later, effect.state)
    description = gettext(
        "effect {step}: {state} (attempt {number})", step=effect.step, state=state, number=effect.attempts
    )

    outcome: StepOutcome = "good" if state == "done" else "open"
    yield Step(effect.started_at, effect.consumer, description, effect.error or "", "bad" if effect.error else outcome)

    for resolution in resolutions:
        names = {"step": effect.step, "verdict": resolution.verdict, "user": resolution.resolved_by}
        if resolution.resolved_at < effect.started_at:  # The next attempt has replaced this one in the effect's row.
            description = gettext("effect {step}: the outcome of an earlier attempt was unknown", step=effect.step)
            yield Step(resolution.resolved_at, effect.consumer, description, resolution.error or "", "bad")

        if resolution.previous_state == "done":
            description = gettext("effect {step}: result corrected by {user}", **names)
        else:
            description = gettext("effect {step}: resolved as {verdict} by {user}", **names)
        yield Step(resolution.resolved_at, effect.consumer, description, resolution.reason, "operator")


def _consumer_steps(consumer: ConsumerRecord, *, is_erased: bool) -> Iterator[Step]:
    for effect in consumer.effects:
        yield from _effect_steps(effect, consumer.resolutions.get(effect.effect_id, ()))

    for row in consumer.actions:
        description = gettext("{action} by {user}", action=row.action, user=row.acted_by)
        detail = f"{row.reason} (was: {row.error})" if row.error else row.reason
        yield Step(row.acted_at, consumer.name, description, row.new_event_id or detail, "operator")

    if parked := consumer.parked:
        yield Step(parked.parked_at, consumer.name, gettext("received"), outcome="open")
        description = gettext("{state}: {detail}", state=STATE_NAMES[parked.state], detail=_describe_parked(parked))
        outcome: StepOutcome = "bad" if parked.error else "open"
        yield Step(None, consumer.name, description, parked.error, outcome)
    elif consumer.is_dropped:
        yield Step(None, consumer.name, gettext("dropped"), outcome="bad")
    elif consumer.is_skipped:
        yield Step(None, consumer.name, gettext("skipped: it started at a later event"))
    elif not consumer.applied_at:
        yield Step(None, consumer.name, gettext("no inbox record"), outcome="open")
    elif not consumer.is_discarded:  # Discarding also writes an inbox record.
        description = gettext("handled, or skipped because it was erased") if is_erased else gettext("handled")
        yield Step(consumer.applied_at, consumer.name, description)


def _format_position(delivery: DeliveryState) -> str:
    numbers = "/".join(str(number) for number in (delivery.partition, delivery.offset) if number is not None)
    return f"{delivery.destination.name} {numbers}".strip()


def _sort_by_time(steps: Iterable[Step]) -> list[Step]:
    return sorted(steps, key=lambda step: step.at.timestamp() if step.at else float("inf"))
