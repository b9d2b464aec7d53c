"""`pillarbox dead-letters`: list, show, replay and discard dead letters.

There are two kinds of dead letters. Events that a relay could not publish stay in the outbox's tables. Messages that a
consumer could not process are in the tables of its inbox. `--consumer` selects the second kind. `replay` and `discard`
also accept the IDs of orphans.
"""

from __future__ import annotations

import base64
import codecs
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import typer

from pillarbox.cli.command import OUTBOX_OPTIONS, CommandContext, Result, command, group, reject_options
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import (
    LOG_OPTIONS,
    By,
    ConsumerName,
    DestinationOrSource,
    DryRun,
    ErrorText,
    EventType,
    Key,
    Limit,
    Reason,
    ReconcileFile,
    Yes,
    option,
    parse_time,
    positive_seconds,
)
from pillarbox.cli.outboxes import (
    apply_plans,
    combine,
    confirm_once,
    map_outboxes,
    open_database,
    select_databases,
    without_errors,
)
from pillarbox.cli.output import progress, table
from pillarbox.errors import DeadLetterNotFoundError, PillarboxError
from pillarbox.process.concurrency import MAX_THREADS
from pillarbox.text.wording import adapt_commands, counted

if TYPE_CHECKING:
    from rich.table import Table

    from pillarbox.config import Config
    from pillarbox.db.connections.transactions import Transactions
    from pillarbox.ops.dead_letters import (
        DeadLetter,
        DeadLetterDetails,
        DeadLetterGroups,
        DeadLetterSnapshot,
        NameLookup,
    )
    from pillarbox.ops.sql.dead_letters import DeadLetterFilter

app = group(
    "List, replay or discard events that failed.\n\n"
    "By default, these commands work on the events that a relay could not publish. With --consumer, "
    "they work on the events that a consumer could not process."
)

_PAYLOAD_PREVIEW_BYTES: Final = 2_048
_COUNT_TIMEOUT: Final = 10.0  # seconds
_NO_MATCH: Final = "No dead letter matches."

EventIds = Annotated[
    list[str] | None, typer.Argument(metavar="EVENT_ID", help="Event IDs. Omit them to select events with options.")
]
SelectAll = Annotated[bool, option("--all", "Select all dead letters.")]


@app.command("list")
@command(*OUTBOX_OPTIONS, "inbox")
def list_dead_letters(
    context: CommandContext,
    consumer: ConsumerName = None,
    event_type: EventType = None,
    destination: DestinationOrSource = None,
    error: ErrorText = None,
    key: Key = None,
    group_by: Annotated[
        str | None, option("--group-by reason", "Show one line per error, event type and destination.")
    ] = None,
    limit: Limit = 50,
    after: Annotated[str | None, option("--after ID", "Show the page that follows this event.")] = None,
) -> Result:
    """List dead letters, oldest first."""
    if group_by not in (None, "reason") or (group_by and after):
        raise typer.BadParameter("must be `reason`, and cannot be used with --after", param_hint="--group-by")
    from pillarbox.ops.dead_letters import group_by_reason, list_consumers_with_dead_letters, list_dead_letters
    from pillarbox.ops.sql.dead_letters import DeadLetterFilter

    filters = DeadLetterFilter(event_type, destination, error, key)
    matching = " that match" if event_type or destination or error or key or after else ""
    outboxes = select_databases(context, consumer)
    if len(outboxes) > 1:
        reject_options({"--after": after}, "requires --outbox when several outboxes are configured")

    def list_in_database(config: Config) -> Result:
        with open_database(config, consumer) as transactions:
            if group_by:
                groups = transactions.read(
                    partial(group_by_reason, criteria=filters, timeout=_COUNT_TIMEOUT, consumer=consumer)
                )
                data, is_empty, render = asdict(groups), not groups.reasons, partial(_render_reasons, groups, limit)
            else:
                letters = transactions.read(
                    partial(list_dead_letters, limit=limit, after=after, criteria=filters, consumer=consumer)
                )
                next_page = letters[-1].event_id if len(letters) >= limit else None
                data = {"dead_letters": [letter._asdict() for letter in letters], "next": next_page}
                is_empty, render = not letters, partial(_render_page, letters, next_page)
            if not is_empty:
                return Result(data, render)
            if consumer is not None:
                return Result(data, lambda: f"The consumer {consumer} has no dead letters{matching}.", empty=True)
            others = transactions.read(list_consumers_with_dead_letters)
        return Result(data, partial(_render_none_in_outbox, matching, others), empty=True)

    return combine(map_outboxes(outboxes, list_in_database))


@app.command("show")
@command(*OUTBOX_OPTIONS, "inbox")
def show_dead_letter(
    context: CommandContext,
    event_id: Annotated[str, typer.Argument(metavar="EVENT_ID", help="The event's ID, as shown by `list`.")],
    consumer: ConsumerName = None,
    full: Annotated[bool, option("--full", "Show the whole payload instead of the first 2 KiB.")] = False,
) -> Result:
    """Show a dead letter's error, payload and replay history.

    With --consumer, this also shows the traceback, and works for events that wait for a retry or for their turn.
    """
    show = partial(_show, event_id=event_id, consumer=consumer, full=full)
    outcomes = map_outboxes(select_databases(context, consumer), show)
    return combine(outcomes, not_found=DeadLetterNotFoundError)


def _show(config: Config, event_id: str, consumer: str | None, full: bool) -> Result:
    from pillarbox.ops.dead_letters import get_dead_letter
    from pillarbox.schemas.payloads import format_as_json
    from pillarbox.schemas.stored import BINARY_TYPES

    with open_database(config, consumer) as transactions:
        event = transactions.read(lambda connection: get_dead_letter(connection, event_id, consumer=consumer))
    if (as_json := format_as_json(event.message.content_type, event.message.payload)) is not None:
        event = event._replace(message=event.message._replace(payload=as_json))
    size = len(event.message.payload)
    payload = event.message.payload[: None if full else _PAYLOAD_PREVIEW_BYTES]
    truncated = len(payload) < size
    # A binary payload may be valid UTF-8 by chance.
    is_binary = as_json is None and event.message.content_type.partition(";")[0] in BINARY_TYPES
    text = None if is_binary else _decode_payload(payload, truncated=truncated)
    message = event.message._asdict() | {"payload": text, "payload_bytes": size, "payload_truncated": truncated}
    if text is None:
        message["payload_base64"] = base64.b64encode(payload).decode("ascii")
    data = {
        "message": message,
        "dead_letters": [letter._asdict() for letter in event.letters],
        "repairs": [repair._asdict() for repair in event.repairs],
        "traceback": event.traceback,
    }
    return Result(data, lambda: _render_details(event, text, truncated))


@app.command("replay")
@command(*OUTBOX_OPTIONS, "inbox", *LOG_OPTIONS)
def replay_dead_letters(
    context: CommandContext,
    event_ids: EventIds = None,
    consumer: ConsumerName = None,
    event_type: EventType = None,
    destination: DestinationOrSource = None,
    error: ErrorText = None,
    key: Key = None,
    select_all: SelectAll = False,
    file: ReconcileFile = None,
    failed_before: Annotated[
        str | None, option("--failed-before TIME", "Only events that had become dead letters by this time.")
    ] = None,
    canary: Annotated[bool, option("--canary", "Replay one event, and the rest only if it succeeds.")] = False,
    canary_timeout: Annotated[
        float, option("--canary-timeout SECONDS", "How long to wait for the canary.", callback=positive_seconds)
    ] = 30.0,
    rate: Annotated[float | None, option("--rate N", "Events per second (default 500; 0: no limit).", min=0)] = None,
    dry_run: DryRun = False,
    yes: Yes = False,
    by: By = "",
    reason: Reason = "not given",
) -> Result:
    """Retry dead letters, keeping their event IDs.

    Each replay is recorded with your name and reason. With --consumer, only that consumer handles the events again.
    """
    has_filter = (event_type, destination, error, key) != (None, None, None, None)
    if bool(event_ids) + has_filter + select_all + (file is not None) != 1:
        raise typer.BadParameter(
            "select dead letters in exactly one way: event IDs, --file, --all,"
            " or the filters --type, --destination, --error and --key"
        )
    must_confirm = not (yes or event_ids)
    if consumer is not None:
        reject_options({"--file": file}, "cannot be used with --consumer")
    from pillarbox.ops import requeue
    from pillarbox.ops.reconcile.discrepancies import DiscrepancyKind, read_file
    from pillarbox.ops.sql.dead_letters import DeadLetterFilter

    criteria: list[str] | DeadLetterFilter = DeadLetterFilter(event_type, destination, error, key)
    if file is not None:
        criteria = _normalize_ids([entry.event_id for entry in read_file(file) if entry.kind is DiscrepancyKind.DEAD])
    cutoff = None if failed_before is None else parse_time(failed_before, "--failed-before")
    selections = _select(context, consumer, event_ids, criteria, cutoff, for_replay=True)
    snapshots = [selection.letters for selection in without_errors(selections).values() if selection.letters]
    if not context.json:
        _print_replay_hints(snapshots)
    if must_confirm and not dry_run:
        _confirm_action(context, "replay", selections)
    # The outboxes share the rate, because their events usually go to the same consumers.
    rate_per_outbox = (500.0 if rate is None else rate) / min(max(len(snapshots), 1), MAX_THREADS)

    def replay_selection(selection: _Selection) -> Result:
        config, letters, lookup = selection
        matched, replayed, canary_error = len(letters), 0, None
        with open_database(config, consumer) as transactions:
            orphan_batches = [*requeue.find_orphans_by_id(transactions, lookup.orphans)]
            matched += sum(map(len, orphan_batches))
            if matched and not dry_run:
                timeout = canary_timeout if canary else None
                replayed, canary_error = _replay(transactions, letters, timeout, by, reason, rate_per_outbox)
                if not canary_error:
                    replayed += requeue.requeue(transactions, orphan_batches, by=by, reason=reason).requeued
        data = {
            "matched": matched,
            "replayed": replayed,
            "dry_run": dry_run,
            "canary_error": canary_error,
            "failed_before": letters.last_failed_at,
            "possibly_delivered": letters.possibly_delivered,
            "not_dead": [*lookup.not_dead],
            "without_event": lookup.without_event,
        }
        message = canary_error or (
            _describe_dry_run(matched) if dry_run else _describe_replay(replayed, matched, consumer)
        )
        result = _action_result(data, message, matched, lookup.not_dead, lookup.without_event)
        return result._replace(code=ExitCode.FAILED) if canary_error else result

    return apply_plans(selections, replay_selection)


@app.command("discard")
@command(*OUTBOX_OPTIONS, "inbox")
def discard_dead_letters(
    context: CommandContext,
    reason: Reason,
    event_ids: EventIds = None,
    consumer: ConsumerName = None,
    event_type: EventType = None,
    destination: DestinationOrSource = None,
    error: ErrorText = None,
    key: Key = None,
    select_all: SelectAll = False,
    without_event: Annotated[bool, option("--without-event", "Select dead letters whose event was deleted.")] = False,
    dry_run: DryRun = False,
    yes: Yes = False,
    by: By = "",
) -> Result:
    """Mark dead letters as never to be replayed.

    Later events with the same key are no longer held. The relay's discarded events stay in the database for auditing.
    A consumer's are deleted, and only their audit log remains.
    By its ID, you can also discard an event that is still waiting to be published, for all its destinations.
    """
    has_filter = (event_type, destination, error, key) != (None, None, None, None)
    if bool(event_ids) + has_filter + select_all + without_event != 1:
        raise typer.BadParameter(
            "select dead letters in exactly one way: event IDs, --without-event, --all,"
            " or the filters --type, --destination, --error and --key"
        )
    if consumer is not None:
        reject_options({"--without-event": without_event}, "cannot be used with --consumer")
    from pillarbox.ops import dead_letters
    from pillarbox.ops.sql.dead_letters import DeadLetterFilter

    criteria = DeadLetterFilter(event_type, destination, error, key, without_event)
    selections = _select(context, consumer, event_ids, criteria)
    if not (yes or event_ids or dry_run):
        _confirm_action(context, "discard", selections)

    def discard_selection(selection: _Selection) -> Result:
        config, letters, lookup = selection
        if dry_run:
            matched = len(letters) + len(lookup.orphans) + len(lookup.waiting)
            not_dead = {name: state for name, state in lookup.not_dead.items() if name not in lookup.waiting}
            data = {"matched": matched, "discarded": 0, "not_dead": [*not_dead]}
            return _action_result(data, _describe_dry_run(matched), matched, not_dead)
        with open_database(config, consumer) as transactions:
            dead = dead_letters.discard(transactions, letters, by=by, reason=reason)
            dead += dead_letters.discard_by_name(transactions, lookup.orphans, by=by, reason=reason)
            waiting = dead_letters.discard_waiting(transactions, lookup.waiting, by=by, reason=reason)
        not_dead = {name: state for name, state in lookup.not_dead.items() if name not in waiting}
        counts = {"dead letter": dead, "waiting event": len(waiting)}
        what = " and ".join(counted(count, noun) for noun, count in counts.items() if count)
        discarded, message = dead + len(waiting), f"Discarded {what}." if what else _NO_MATCH
        return _action_result({"discarded": discarded, "not_dead": [*not_dead]}, message, discarded, not_dead)

    return apply_plans(selections, discard_selection)


class _Selection(NamedTuple):
    """The dead letters that a replay or a discard will change in one database."""

    config: Config
    letters: DeadLetterSnapshot
    lookup: NameLookup


def _select(
    context: CommandContext,
    consumer: str | None,
    event_ids: Sequence[str] | None,
    criteria: list[str] | DeadLetterFilter,
    failed_before: datetime | timedelta | None = None,
    *,
    for_replay: bool = False,
) -> dict[str, _Selection | PillarboxError]:
    """Find the dead letters with these IDs in each database. Without IDs, find those that match `criteria`."""
    from pillarbox.ops.dead_letters import NO_SUCH_EVENT, look_up_names, take_snapshot
    from pillarbox.ops.find import resolve_time

    # A consumer also receives the events of other producers, whose IDs are case-sensitive.
    ids = _normalize_ids(event_ids) if consumer is None else [*dict.fromkeys(event_ids or ())]
    outboxes = select_databases(context, consumer)
    if consumer is None and len(outboxes) > 1 and any(name.startswith("row:") for name in ids):
        raise typer.BadParameter("a row number requires --outbox, because each outbox has its own numbers")

    def select(config: Config) -> _Selection:
        with open_database(config, consumer) as transactions:
            lookup = transactions.read(partial(look_up_names, names=ids, consumer=consumer))
            usable_ids = [name for name in ids if not (for_replay and name in lookup.without_event)]
            cutoff = None if failed_before is None else resolve_time(transactions, failed_before)
            snapshot = partial(
                take_snapshot, selection=usable_ids if ids else criteria, failed_by=cutoff, consumer=consumer
            )
            return _Selection(config, transactions.read(snapshot), lookup)

    selections = map_outboxes(outboxes, select)
    # An event is in only one outbox. If one has it, the others must not report it as missing.
    for name in ids:
        reports = [selection.lookup.not_dead for selection in without_errors(selections).values()]
        missing_from = [not_dead for not_dead in reports if not_dead.get(name) == NO_SUCH_EVENT]
        for not_dead in missing_from if len(missing_from) < len(reports) else ():
            del not_dead[name]
    return selections


def _replay(
    transactions: Transactions,
    letters: DeadLetterSnapshot,
    canary_timeout: float | None,
    by: str,
    reason: str,
    rate: float,
) -> tuple[int, str | None]:
    """Replay dead letters. Return how many were replayed, and an error message if the canary did not succeed.

    With `canary_timeout`, the first event (the canary) is replayed alone, and the others only if it succeeds.
    """
    from pillarbox.ops.dead_letters import replay, wait_for_first

    replayed, remaining = 0, letters
    with progress("replaying") as update_progress:
        if canary_timeout is not None and letters:
            replayed, remaining = sum(replay(transactions, letters[:1], by=by, reason=reason, rate=0)), letters[1:]
            if unfinished := wait_for_first(transactions, letters, canary_timeout):
                pending = f"is still {unfinished.state} after {canary_timeout:g} s"
                outcome = "failed again" if unfinished.has_failed else pending
                outcome += f" (last error: {unfinished.error})" if unfinished.error else ""
                event_id = unfinished.event_id
                message = f"The first event, {event_id}, {outcome}; {len(remaining):,} more not replayed."
                return replayed, message
        for count in replay(transactions, remaining, by=by, reason=reason, rate=rate):
            replayed += count
            update_progress(replayed, len(letters))
    return replayed, None


def _normalize_ids(event_ids: Sequence[str] | None) -> list[str]:
    return list(dict.fromkeys(event_id.strip().lower() for event_id in event_ids or ()))


def _print_replay_hints(snapshots: Sequence[DeadLetterSnapshot]) -> None:
    if possibly_delivered := sum(letters.possibly_delivered for letters in snapshots):
        count = counted(possibly_delivered, "dead letter")
        print(f"{count} may have arrived before. A consumer without an inbox may process duplicates.", file=sys.stderr)
    if sum(map(len, snapshots)) > 1:
        last_failed_at = max(letters.last_failed_at for letters in snapshots if letters.last_failed_at)
        flag = f"--failed-before {last_failed_at:%Y-%m-%dT%H:%M:%S.%f}Z"
        print(f"To select the same dead letters later, or to resume after an interruption, add {flag}", file=sys.stderr)


def _confirm_action(context: CommandContext, verb: str, selections: Mapping[str, _Selection | PillarboxError]) -> None:
    counts = {
        name: selection if isinstance(selection, PillarboxError) else len(selection.letters)
        for name, selection in selections.items()
    }
    if matched := sum(without_errors(counts).values()):
        usage_error = f"{_describe_matches(matched)}; pass --yes to {verb}, or --dry-run to count"
        confirm_once(context, counts, f"{verb.capitalize()} {counted(matched, 'dead letter')}?", usage_error)


def _describe_matches(matched: int) -> str:
    return counted(matched, "dead letter matches", "dead letters match")


def _describe_dry_run(matched: int) -> str:
    return f"{_describe_matches(matched)}; nothing was changed."


def _describe_replay(replayed: int, matched: int, consumer: str | None) -> str:
    if not matched:
        return _NO_MATCH
    others = " The others were replayed or discarded in the meantime." if replayed < matched else ""
    verb = "sent" if consumer is None else "processed"
    return f"{replayed:,} of {counted(matched, 'dead letter')} will be {verb} again.{others}"


def _action_result(
    data: object, message: str, count: int, not_dead: Mapping[str, str], without_event: Sequence[str] = ()
) -> Result:
    """Build the result of a replay or discard. The command fails if `count` is 0 or a requested event was skipped.

    `not_dead` maps each requested ID that is not a dead letter to the event's state. `without_event` lists the dead
    letters whose event row was deleted.
    """
    notes = []
    if not_dead:
        notes.append("not a dead letter: " + ", ".join(f"{event_id} ({state})" for event_id, state in not_dead.items()))
    if without_event:
        notes.append(f"can only be discarded, because the event was deleted: {', '.join(without_event)}")
    code = ExitCode.OK if count and not notes else ExitCode.FAILED
    return Result(data, lambda: message, code, notes, empty=not (count or notes))


def _render_none_in_outbox(matching: str, consumers: Sequence[str]) -> list[str]:
    """Point to the consumers that have dead letters in the same database."""
    if not consumers:
        return [f"The relay has no dead letters{matching}.", "To list those of a consumer, add --consumer NAME."]
    commands = (adapt_commands(f"pillarbox dead-letters list --consumer {shlex.quote(name)}") for name in consumers)
    return [f"The relay has no dead letters{matching}. To list those of the consumers, run:", *commands]


def _render_page(letters: Sequence[DeadLetter], next_page: str | None) -> list[Table | str]:
    return [_dead_letter_table(letters), *([f" more: --after {shlex.quote(next_page)}"] if next_page else [])]


def _render_reasons(groups: DeadLetterGroups, limit: int) -> list[Table | str]:
    place, no_type = ("source", None) if groups.reasons[0].consumer else ("destination", "(deleted)")
    columns = ("count", "type", place, "first", "last", "example", "error")
    rows = [
        (row.count, row.event_type or no_type, row.destination, row.first_at, row.last_at, row.event_id, row.error)
        for row in groups.reasons
    ]
    parts: list[Table | str] = [table(columns, rows[:limit])]
    if len(rows) > limit:
        parts.append(f" and {counted(len(rows) - limit, 'more reason')}")
    if not groups.complete:
        parts.append(f" These are the oldest {groups.counted:,} dead letters; there are more.")
    return parts


def _render_details(event: DeadLetterDetails, payload: str | None, truncated: bool) -> list[Table | str]:
    hidden = ("payload", "destination", "routing_key")
    fields = [
        (name, str(value))
        for name, value in event.message._asdict().items()
        if name not in hidden and value is not None
    ]
    parts: list[Table | str] = [table((), fields), "", _dead_letter_table(event.letters)]
    if discarded := [str(letter.destination_no) for letter in event.letters if letter.state == "DISCARDED"]:
        parts.append(f"discarded, and never replayed: destination {', '.join(discarded)}")
    if event.letters[0].state in ("RETRY", "HELD"):
        waits_for = "a retry" if event.letters[0].state == "RETRY" else "the earlier events of its key"
        parts.append(f"not a dead letter: it waits for {waits_for}")
    if event.traceback:
        # The prefix prevents an exception's message from imitating other output.
        parts += ["", *(f"| {line}" for line in event.traceback.splitlines())]
    if event.repairs:
        columns = ("at", "action", "by", "reason", "destination", "attempts", "error")
        rows = [
            (row.acted_at, row.action, row.acted_by, row.reason, row.destination_no, row.attempts, row.error)
            for row in event.repairs
        ]
        parts += ["", table(columns, rows, title="actions by operators")]
    size = len(event.message.payload)
    parts += ["", f"<{size} bytes, not text>" if payload is None else payload]
    if payload is not None and truncated:
        parts.append(f"<showing 2 KiB of {size:,} bytes; add --full to see all>")
    return parts


def _dead_letter_table(letters: Sequence[DeadLetter]) -> Table:
    columns = (
        "event id",
        "type",
        "source" if letters[0].consumer else "destination",
        "attempts",
        "replays",
        "failed at",
        "error",
    )
    rows = [
        (row.event_id, row.event_type, row.destination, row.attempts, row.replays, row.error_at, row.error)
        for row in letters
    ]
    return table(columns, rows)


def _decode_payload(payload: bytes, *, truncated: bool) -> str | None:
    """Decode UTF-8, or return None for binary data. A truncated payload may end in the middle of a character."""
    try:
        return codecs.getincrementaldecoder("utf-8")().decode(payload, final=not truncated)
    except UnicodeDecodeError:
        return None
