"""`pillarbox dead list|show|replay|discard`: the events that were given up, and what becomes of them."""

from __future__ import annotations

import base64
import codecs
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Final

import typer

from pillarbox.cli.command import ONE_OUTBOX, Given, Result, command, confirm, group
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import (
    By,
    Destination,
    DryRun,
    ErrorText,
    EventType,
    Key,
    Limit,
    Reason,
    ReconcileFile,
    Yes,
    option,
    positive_seconds,
    when,
)
from pillarbox.cli.output import counted, progress, table

if TYPE_CHECKING:
    from rich.console import Group
    from rich.table import Table

    from pillarbox.db.transactions import Transactions
    from pillarbox.ops.dead_letters import DeadLetter, DeadLetterDetails, DeadLetterPage, DeadReasons
    from pillarbox.ops.replay import Counted

app = group("Dead letters: events that were given up, with their reason.")

SHOWN_BYTES: Final = 2_048
_COUNT_SECONDS: Final = 10.0

EventIds = Annotated[
    list[str] | None, typer.Argument(metavar="EVENT_ID", help="These events; or choose by the options.")
]


@app.command("list")
@command(*ONE_OUTBOX)
def list_letters(
    given: Given,
    type_: EventType = None,
    destination: Destination = None,
    error: ErrorText = None,
    key: Key = None,
    by: Annotated[str | None, option("--by reason", "A line for each reason, type and destination.")] = None,
    limit: Limit = 50,
    after: Annotated[str | None, option("--after ID", "Go on behind this event: `next` of the page before.")] = None,
) -> Result:
    """List the events that were given up, the first ones first."""
    if by not in (None, "reason") or (by and after):
        raise typer.BadParameter("it takes the word `reason`, and no --after", param_hint="--by")
    from pillarbox.ops.dead_letters import DeadFilter, by_reason, page

    which = DeadFilter(type_, destination, error, key)
    with given.outbox_tables() as tables:
        if by:
            reasons = tables.read(lambda c: by_reason(c, which, seconds=_COUNT_SECONDS))
            return Result(asdict(reasons), lambda: _reasons(reasons, limit))
        found = tables.read(lambda c: page(c, which, limit=limit, after=after))
    value = {"dead_letters": [one._asdict() for one in found.letters], "next": found.next}
    return Result(value, lambda: _page(found))


@app.command("show")
@command(*ONE_OUTBOX)
def show_letter(
    given: Given,
    event_id: Annotated[str, typer.Argument(metavar="EVENT_ID", help="The event's id, as `dead list` shows it.")],
    full: Annotated[bool, option("--full", "The whole payload, not its first 2 KiB.")] = False,
) -> Result:
    """Show one dead or discarded letter: why it died, what it holds, and what was done about it before."""
    from pillarbox.ops.dead_letters import details

    with given.outbox_tables() as tables:
        letter = tables.read(lambda c: details(c, event_id))
    size = len(letter.message.payload)
    payload = letter.message.payload[: None if full else SHOWN_BYTES]
    cut = len(payload) < size
    text = _text(payload, cut=cut)
    message = letter.message._asdict() | {"payload": text, "payload_bytes": size, "payload_cut": cut}
    if text is None:
        message["payload_base64"] = base64.b64encode(payload).decode("ascii")
    value = {
        "message": message,
        "letters": [one._asdict() for one in letter.letters],
        "replays": [one._asdict() for one in letter.replays],
    }
    return Result(value, lambda: _details(letter, text, cut))


@app.command("replay")
@command(*ONE_OUTBOX)
def replay_letters(
    given: Given,
    event_ids: EventIds = None,
    type_: EventType = None,
    destination: Destination = None,
    error: ErrorText = None,
    key: Key = None,
    everything: Annotated[bool, option("--all", "Every dead letter.")] = False,
    file: ReconcileFile = None,
    died_by: Annotated[str | None, option("--died-by TIME", "Only those that were dead by then.")] = None,
    one_first: Annotated[bool, option("--one-first", "Send one, and the rest once the broker has it.")] = False,
    wait: Annotated[float, option("--wait SECONDS", "How long to wait for that.", callback=positive_seconds)] = 30.0,
    dry_run: DryRun = False,
    yes: Yes = False,
    by: By = "",
    reason: Reason = "not given",
    rate: Annotated[float, option("--rate N", "Events per second; 0 for no limit.", min=0)] = 500.0,
) -> Result:
    """Send dead letters again under the same event id, and record who wanted it and why."""
    from pillarbox.ops import replay, requeue
    from pillarbox.ops.dead_letters import DeadFilter, look_up
    from pillarbox.ops.discrepancies import Discrepancy, Kind, read_file
    from pillarbox.ops.find import moment_of

    chosen = DeadFilter(type_, destination, error, key)
    if bool(event_ids) + (chosen != DeadFilter()) + everything + (file is not None) != 1:
        raise typer.BadParameter(
            "name event ids or a --file, or choose by --type, --destination, --error, --key, or take --all"
        )
    ids = _names(event_ids)
    with given.outbox_tables() as tables:
        named = tables.read(lambda c: look_up(c, ids))
        which = [one for one in ids if one not in named.without_event] if ids else chosen
        if file is not None:
            which = _names([one.event_id for one in read_file(file) if one.kind is Kind.DEAD])
        last = None if died_by is None else moment_of(tables, when(died_by, "--died-by"))
        letters = tables.read(lambda c: replay.count(c, which, died_by=last))
        orphans = [*requeue.listed(tables, [Discrepancy(Kind.ORPHAN, one) for one in named.without_work])]
        matched, replayed, stopped = len(letters) + sum(map(len, orphans)), 0, None
        if not given.json:
            _announce(letters)
        if matched and not dry_run:
            if not (yes or ids):
                _confirm("replay", matched, quiet=given.json)
            replayed, stopped = _replay(tables, letters, wait if one_first else None, by, reason, rate)
            replayed += 0 if stopped else requeue.requeue(tables, orphans, by=by, reason=reason).requeued
    value = {
        "matched": matched,
        "replayed": replayed,
        "dry_run": dry_run,
        "stopped": stopped,
        "died_by": letters.died_by,
        "may_have_arrived": letters.may_have_arrived,
        "not_dead": [*named.not_dead],
        "without_event": named.without_event,
    }
    said = stopped or (_unchanged(matched) if dry_run else _replayed(replayed, matched))
    return _answer(value, said, 0 if stopped else matched, named.not_dead, named.without_event)


@app.command("discard")
@command(*ONE_OUTBOX)
def discard_letters(
    given: Given,
    reason: Reason,
    event_ids: EventIds = None,
    key: Key = None,
    without_event: Annotated[bool, option("--without-event", "All whose event was deleted.")] = False,
    dry_run: DryRun = False,
    yes: Yes = False,
    by: By = "",
) -> Result:
    """Give dead letters up for good: kept for the record, never replayed; what waited behind them goes on."""
    if bool(event_ids) + (key is not None) + without_event != 1:
        raise typer.BadParameter("name event ids, or choose by --key or --without-event")
    from pillarbox.ops import replay
    from pillarbox.ops.dead_letters import DeadFilter, discard, look_up

    ids = _names(event_ids)
    with given.outbox_tables() as tables:
        named = tables.read(lambda c: look_up(c, ids))
        letters = tables.read(lambda c: replay.count(c, ids or DeadFilter(key=key, without_event=without_event)))
        if dry_run:
            matched = len(letters) + len(named.without_work)
            value = {"matched": matched, "discarded": 0, "not_dead": [*named.not_dead]}
            return _answer(value, _unchanged(matched), matched, named.not_dead)
        if letters and not (yes or ids):
            _confirm("discard", len(letters), quiet=given.json)
        discarded = replay.discard(tables, letters, by=by, reason=reason)
        discarded += discard(tables, named.without_work, by=by, reason=reason)
    said = f"{counted(discarded, 'dead letter is', 'dead letters are')} discarded." if discarded else _NONE
    return _answer({"discarded": discarded, "not_dead": [*named.not_dead]}, said, discarded, named.not_dead)


def _replay(
    tables: Transactions, letters: Counted, wait: float | None, by: str, reason: str, rate: float
) -> tuple[int, str | None]:
    """How many were replayed, and why not all, if the first one was to be waited for."""
    from pillarbox.ops.replay import replay, unsent_first

    done, rest = 0, letters
    with progress("replaying") as told:
        if wait is not None and letters:
            done, rest = sum(replay(tables, letters[:1], by=by, reason=reason, rate=0)), letters[1:]
            if first := unsent_first(tables, letters, wait):
                fate = "died again" if first.state == "DEAD" else f"is still {first.state} after {wait:g} s"
                why = f" (last error: {first.error})" if first.error else ""
                return done, f"The first one, {first.event.event_id}, {fate}{why}; {len(rest):,} more stay dead."
        for moved in replay(tables, rest, by=by, reason=reason, rate=rate):
            done += moved
            told(done, len(letters))
    return done, None


def _names(given: Sequence[str] | None) -> list[str]:
    return list(dict.fromkeys(one.strip().lower() for one in given or ()))


def _announce(letters: Counted) -> None:
    if letters.may_have_arrived:
        some = counted(letters.may_have_arrived, "dead letter")
        print(f"{some} may have arrived before: a consumer without an inbox could act twice.", file=sys.stderr)
    if len(letters) > 1 and letters.died_by:
        more = f"--died-by {letters.died_by:%Y-%m-%dT%H:%M:%S.%f}Z"
        print(f"To take only these later, or the rest of them after an interruption, add {more}", file=sys.stderr)


def _confirm(verb: str, matched: int, *, quiet: bool) -> None:
    otherwise = f"{_match(matched)}; pass --yes to {verb}, or --dry-run to count"
    confirm(f"{verb.capitalize()} {counted(matched, 'dead letter')}?", otherwise, quiet=quiet)


def _match(matched: int) -> str:
    return counted(matched, "dead letter matches", "dead letters match")


def _unchanged(matched: int) -> str:
    return f"{_match(matched)}; nothing was changed."


def _replayed(replayed: int, matched: int) -> str:
    others = " The others were replayed or discarded meanwhile." if replayed < matched else ""
    return f"{replayed:,} of {counted(matched, 'dead letter')} will be sent again.{others}" if matched else _NONE


_NONE = "No dead letter matches."


def _answer(value: object, said: str, done: int, missing: Mapping[str, str], gone: Sequence[str] = ()) -> Result:
    code = ExitCode.OK if done and not missing and not gone else ExitCode.FAILED
    told = ", ".join(f"{event_id} ({fate})" for event_id, fate in missing.items())
    notes = [f"not dead: {told}"] if told else []
    notes += [f"their events are gone, so that they can only be discarded: {', '.join(gone)}"] if gone else []
    return Result(value, lambda: said, code, notes)


def _reasons(found: DeadReasons, limit: int) -> Group | str:
    from rich.console import Group

    if not found.reasons:
        return "No dead letters."
    heads = ("letters", "type", "destination", "first", "last", "for example", "error")
    rows = [
        (one.count, one.event_type or "(gone)", one.destination, one.first_at, one.last_at, one.event_id, one.error)
        for one in found.reasons
    ]
    notes = [f" and {counted(len(rows) - limit, 'more reason')}"] if len(rows) > limit else []
    notes += [] if found.complete else [f" These are the oldest {found.counted:,} dead letters; there are more."]
    return Group(table(heads, rows[:limit]), *notes)


def _page(page: DeadLetterPage) -> Group | str:
    from rich.console import Group

    if not page.letters:
        return "No dead letters."
    return Group(_letters(page.letters), *([f" more: --after {page.next}"] if page.next else []))


def _details(letter: DeadLetterDetails, text: str | None, cut: bool) -> Group:
    """The event, its dead deliveries, its replays and its payload, one below the other."""
    from rich.console import Group

    left_out = ("payload", "destination", "routing_key")
    facts = [(k, str(v)) for k, v in letter.message._asdict().items() if k not in left_out and v is not None]
    parts: list[Table | str] = [table((), facts), "", _letters(letter.letters)]
    if discarded := [str(one.destination_no) for one in letter.letters if one.state == "DISCARDED"]:
        parts.append(f"discarded: destination {', '.join(discarded)}; it is never replayed")
    if letter.replays:
        heads = ("at", "by", "reason", "destination", "attempts", "error")
        rows = [(r.replayed_at, r.replayed_by, r.reason, r.destination_no, r.attempts, r.error) for r in letter.replays]
        parts += ["", table(heads, rows, title="replays and burials")]
    size = len(letter.message.payload)
    if text is None:
        return Group(*parts, "", f"<{size} bytes, not text>")
    return Group(*parts, "", text, *([f"<cut at 2 KiB of {size:,} bytes; --full shows all>"] if cut else []))


def _letters(letters: Sequence[DeadLetter]) -> Table:
    heads = ("event id", "type", "destination", "attempts", "replays", "died at", "error")
    rows = [(a.event_id, a.event_type, a.destination, a.attempts, a.replays, a.error_at, a.error) for a in letters]
    return table(heads, rows)


def _text(payload: bytes, *, cut: bool) -> str | None:
    try:
        return codecs.getincrementaldecoder("utf-8")().decode(payload, final=not cut)  # a cut may halve a character
    except UnicodeDecodeError:
        return None
