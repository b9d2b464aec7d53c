"""The transactions of ``parking.py`` and ``claims.py`` in ``core/inbox/sql/`` for one key, as generators.

Each ``yield`` is one SQL statement or handler call. Other transactions can run between any two of them.
"""

from collections.abc import Generator
from typing import Any, NamedTuple

from tests.design.models.parking.database import (
    DEAD,
    DUE,
    Commit,
    DeleteEvents,
    DeleteHold,
    Hold,
    InsertEvent,
    InsertHold,
    InsertRecord,
    LockHold,
    Parked,
    Read,
    Rollback,
    SetState,
    UpdateHold,
)

Program = Generator[Any, Any, Any]


class CallHandler(NamedTuple):
    """Returns None on success, or the state in which to park the event."""

    event: int


class Acknowledge(NamedTuple):
    event: int


class Algorithm(NamedTuple):
    """``atomic`` selects handlers in a transaction. Each of the other fields is a rule that a test can remove."""

    atomic: bool = True
    check_for_hold: bool = True
    lock_in_park: bool = True
    lock_in_claim: bool = True
    lock_in_renew: bool = True
    lock_in_release: bool = True
    lock_in_operator_action: bool = True
    token_check: bool = True
    separate_statement_in_release: bool = True
    inbox_check_in_park: bool = True
    inbox_record_for_claimed_events: bool = True


def handle_message(rules: Algorithm, token: str, event: int, may_claim: bool) -> Program:
    """Handle one message from the broker."""
    claimed = False
    if not rules.atomic:
        claimed = yield from _park(rules, event, "HELD", token if may_claim else "")
    elif state := (yield from _apply(event, unless_held=rules.check_for_hold)):
        yield from _park(rules, event, state, "")
    yield Acknowledge(event)
    if claimed:
        yield from _run_claim(rules, token, [event], frozenset())


def share_message(rules: Algorithm, event: int) -> Program:
    """Park a message for any process to claim, without checking for a hold or a record first."""
    yield from _park(rules, event, "HELD", "")
    yield Acknowledge(event)


def _apply(event: int, *, unless_held: bool, needs_record: bool = True) -> Program:
    """Apply an event in a transaction. Return the state in which to park it, or None if it is finished."""
    result = yield InsertRecord(event, unless_held, nowait=True)
    if unless_held and result in ("held", "duplicate"):  # The INSERT does not say which of the two it was.
        result = "held" if (yield Read("hold")) else (yield InsertRecord(event, nowait=True))
    if result != "new" and needs_record:
        return {"held": "HELD", "locked": "RETRY", "duplicate": None}[result]
    state = yield CallHandler(event)
    yield Rollback() if state else Commit(effect=event)
    return state


def _park(rules: Algorithm, event: int, state: str, token: str) -> Program:
    """Mirror ``parking.park``. Return whether the event was claimed."""
    yield InsertHold(Hold(token, due=False) if token else DEAD if state == "DEAD" else DUE, rules.lock_in_park)
    parked = yield Read("parked")
    records, parked_now = yield Read("records", "parked")
    is_known = (rules.inbox_check_in_park and event in records) or any(row.event == event for row in parked_now)
    if not is_known:
        yield InsertEvent(Parked(parked[-1].position + 1 if parked else 1, event, state))
    elif not parked:
        yield from _advance()
    yield Commit()
    return bool(token) and not parked and not is_known


def retry(rules: Algorithm, token: str) -> Program:
    """Mirror ``Claimant.claim``, and then run the claimed events. An unlocked query has found that the hold is due."""
    hold = yield LockHold() if rules.lock_in_claim else Read("hold")
    if not (hold and hold.due):
        yield Commit()
        return
    if hold.claim:  # The claim has expired.
        records = yield Read("records")
        yield DeleteEvents(records)
    parked, records = yield Read("parked", "records")
    if not parked or parked[0].state == "DEAD":
        yield from _advance()
        yield Commit()
        return
    yield UpdateHold(Hold(token, due=False))
    yield Commit()
    is_page = rules.atomic and not hold.claim and all(row.state == "HELD" for row in parked)
    yield from _run_claim(rules, token, [row.event for row in (parked if is_page else parked[:1])], records)


def _run_claim(rules: Algorithm, token: str, events: list[int], records: frozenset[int]) -> Program:
    finished, failure = set(), None
    for event in events:
        if event in records:
            state = None
        elif rules.atomic:
            state = yield from _apply(event, unless_held=False, needs_record=rules.inbox_record_for_claimed_events)
        else:
            state = yield CallHandler(event)
        if state:
            failure = SetState(event, state)
            break
        finished.add(event)
    yield from _release(rules, token, frozenset(finished), failure)


def _release(rules: Algorithm, token: str, finished: frozenset[int], failure: SetState | None) -> Program:
    """Mirror ``Claimant.release``."""
    # A statement that waits for a lock still reads the other tables as they were when it began.
    snapshot = None if rules.separate_statement_in_release else (yield Read("parked"))
    hold = yield LockHold() if rules.lock_in_release else Read("hold")
    for event in () if rules.atomic else finished:
        yield InsertRecord(event)
    if hold and (hold.claim == token or not rules.token_check):
        if failure and failure.event in (yield Read("records")):
            finished |= {failure.event}
        elif failure:
            yield failure
        if finished:
            yield DeleteEvents(finished)
        if snapshot is not None and all(row.event in finished for row in snapshot):
            yield DeleteHold()
        else:
            yield from _advance()
    yield Commit(released=token)


def _advance() -> Program:
    """Mirror ``parking.advance_holds``."""
    parked = yield Read("parked")
    yield UpdateHold(DEAD if parked[0].state == "DEAD" else DUE) if parked else DeleteHold()


def renew(rules: Algorithm, token: str) -> Program:
    """Mirror ``Claimant.renew``."""
    hold = yield LockHold() if rules.lock_in_renew else Read("hold")
    if hold and hold.claim == token:
        yield UpdateHold(Hold(token, due=False))
    yield Commit()


def act(rules: Algorithm, event: int, action: str) -> Program:
    """Mirror ``operator_actions.act`` for ``"replay"`` and ``"discard"``."""
    hold = yield LockHold() if rules.lock_in_operator_action else Read("hold")
    parked = yield Read("parked")
    if hold and any(row.event == event and (action == "discard" or row.state == "DEAD") for row in parked):
        if action == "replay":
            yield SetState(event, "RETRY")
        else:
            yield InsertRecord(event)
            yield DeleteEvents(frozenset([event]))
        if parked[0].event == event and not (hold.claim and (yield Read("parked"))):
            yield from _advance()
    yield Commit()
