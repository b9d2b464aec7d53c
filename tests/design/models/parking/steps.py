"""The state of the parking model, the steps that lead from one state to the next, and the invariants."""

from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, Final, NamedTuple

from tests.design.models.explore import InvariantError
from tests.design.models.parking import programs
from tests.design.models.parking.database import (
    Change,
    Commit,
    DeleteHold,
    InsertHold,
    InsertRecord,
    LockHold,
    Read,
    Rollback,
    Tables,
    UpdateHold,
    apply_changes,
)
from tests.design.models.parking.programs import Acknowledge, Algorithm, CallHandler, Program

NAMES: Final = ("A fetches", "A retries", "A renews", "B fetches", "B retries", "B renews", "operator")
"""The threads that run at the same time. Process 0 has the first three, and process 1 the next three."""
OPERATOR: Final = 6


class Thread(NamedTuple):
    """A running program. Generators cannot be copied, so its position is stored as the results of its statements."""

    program: Callable[..., Program]
    arguments: tuple[Any, ...]
    results: tuple[Any, ...] = ()
    changes: tuple[Change, ...] = ()  # not committed yet
    has_lock: bool = False


class Faults(NamedTuple):
    """How many more times each of these may happen. An ``expiry`` ends the lease of a process that is still running."""

    failures: int = 0
    dead_letters: int = 0
    crashes: int = 0
    rebalances: int = 0
    expiries: int = 0
    renewals: int = 0
    discards: int = 0
    shares: int = 0


class State(NamedTuple):
    """The database, the broker and two processes.

    Attributes:
        buffers: The messages that each process has fetched but not started.
        owner: The process to which the broker has assigned the key. The other one may continue with its buffer.
        acknowledged: The number of acknowledged events.
        leases: The tokens of the processes whose claim has neither expired nor been released.
        effects: The events whose handler has taken effect.
        may_repeat: Whether a process has crashed or lost a lease.
    """

    events: int
    faults: Faults
    buffers: tuple[tuple[int, ...], ...]
    tables: Tables = Tables()
    threads: tuple[Thread | None, ...] = (None,) * len(NAMES)
    tokens: tuple[str, ...] = ("A", "B")
    owner: int = 0
    acknowledged: int = 0
    leases: frozenset[str] = frozenset()
    effects: frozenset[int] = frozenset()
    may_repeat: bool = False


Step = tuple[str, State]


def initial_state(events: int, **faults: int) -> State:
    return State(events, Faults(**faults), (tuple(range(events)), ()))


def check_invariants(state: State) -> str:
    hold, parked, records = state.tables
    if set(range(state.acknowledged)) - records - {row.event for row in parked}:
        return "an acknowledged event is lost"
    if parked and not hold:
        return "a parked event has no hold"
    if hold and not parked:
        return "a hold has no event"
    if len(state.leases) > 1:
        return "two processes have a valid lease"
    return ""


def is_good_end(state: State) -> bool:
    return state.tables == Tables(records=frozenset(range(state.events))) and not any(state.threads)


def list_steps(rules: Algorithm, state: State) -> Iterator[Step]:
    for index, thread in enumerate(state.threads):
        if thread:
            statement = _next_statement(thread.program, thread.arguments, thread.results)
            for result, changed, after in _execute(rules, state, thread, statement):
                changed = changed._replace(results=(*thread.results, result))
                is_running = _next_statement(changed.program, changed.arguments, changed.results) is not None
                yield f"{NAMES[index]}: {type(statement).__name__}", _set(after, index, changed if is_running else None)
    for process in (0, 1):
        yield from _start_threads(rules, state, process)
    yield from _start_operator(rules, state)
    yield from _inject_faults(state)


@cache
def _next_statement(program: Callable[..., Program], arguments: tuple[Any, ...], results: tuple[Any, ...]) -> Any:
    generator = program(*arguments)
    try:
        return [generator.send(result) for result in (None, *results)][-1]
    except StopIteration:
        return None


def _execute(rules: Algorithm, state: State, thread: Thread, statement: Any) -> Iterator[tuple[Any, Thread, State]]:
    """Yield each possible result of a statement, with the new thread and state. Yield nothing if it has to wait."""
    view = apply_changes(state.tables, thread.changes) if thread.changes else state.tables
    others = [other for other in state.threads if other and other is not thread]
    match statement:
        case Read():
            rows = tuple(getattr(view, table) for table in statement.tables)
            yield rows if len(rows) > 1 else rows[0], thread, state
        case InsertHold(locks_existing=False) if view.hold:
            yield None, thread, state
        case LockHold() | UpdateHold() | DeleteHold() if not view.hold:
            yield None, thread, state
        case LockHold() | InsertHold() | UpdateHold() | DeleteHold() if any(other.has_lock for other in others):
            return
        case LockHold():
            yield view.hold, thread._replace(has_lock=True), state
        case InsertHold() | UpdateHold() | DeleteHold():
            yield None, thread._replace(changes=(*thread.changes, statement), has_lock=True), state
        case InsertRecord(unless_held=True) if view.hold:
            yield "held", thread, state
        case InsertRecord(event) if event in view.records:
            yield "duplicate", thread, state
        case InsertRecord(event) if any(event in apply_changes(view, other.changes).records for other in others):
            if statement.nowait:
                yield "locked", thread, state
        case CallHandler(event):
            for result, after in _call_handler(rules, state, event):
                yield result, thread, after
        case Acknowledge(event):
            yield None, thread, state._replace(acknowledged=max(state.acknowledged, event + 1))
        case Commit() | Rollback():
            after = _commit(state, thread, view, statement) if isinstance(statement, Commit) else state
            yield None, thread._replace(changes=(), has_lock=False), after
        case _:
            yield "new", thread._replace(changes=(*thread.changes, statement)), state


def _call_handler(rules: Algorithm, state: State, event: int) -> Iterator[tuple[str | None, State]]:
    if not state.tables.records.issuperset(range(event)):
        raise InvariantError("a handler started before the earlier events were recorded")
    if not rules.atomic and event in state.effects and not state.may_repeat:
        raise InvariantError("a handler was repeated without a crash or a lost lease")
    yield None, state if rules.atomic else state._replace(effects=state.effects | {event})
    if state.faults.failures:
        yield "RETRY", _use(state, "failures")
    if state.faults.dead_letters:
        yield "DEAD", _use(state, "dead_letters")


def _commit(state: State, thread: Thread, view: Tables, commit: Commit) -> State:
    if commit.effect in state.effects:
        raise InvariantError("a handler's writes were committed twice")
    leases = state.leases - {commit.released}
    if view.hold and view.hold != state.tables.hold and view.hold.claim:
        leases |= {view.hold.claim}
    if thread.program is programs.act and not view.hold:  # The operator has discarded the claimed event.
        leases = frozenset()
    effects = state.effects if commit.effect is None else state.effects | {commit.effect}
    return state._replace(tables=view, leases=leases, effects=effects)


def _start_threads(rules: Algorithm, state: State, process: int) -> Iterator[Step]:
    """A process has at most one claim on a hold, because all its claims have the same token."""
    first, token, buffer = 3 * process, state.tokens[process], state.buffers[process]
    fetching, retrying, renewing = state.threads[first : first + 3]
    has_claim = bool(retrying or (fetching and fetching.program is programs.handle_message and fetching.arguments[-1]))
    if buffer and not fetching:
        thread = Thread(programs.handle_message, (rules, token, buffer[0], not (rules.atomic or has_claim)))
        yield f"{NAMES[first]} event {buffer[0]}", _set(_set_buffer(state, process, buffer[1:]), first, thread)
        if state.faults.shares:
            after = _set_buffer(_use(state, "shares"), process, buffer[1:])
            yield (
                f"{NAMES[first]} and shares {buffer[0]}",
                _set(after, first, Thread(programs.share_message, (rules, buffer[0]))),
            )
    hold = state.tables.hold
    if hold and hold.due and not has_claim:
        yield NAMES[first + 1], _set(state, first + 1, Thread(programs.retry, (rules, token)))
    if state.faults.renewals and has_claim and not renewing:
        yield NAMES[first + 2], _set(_use(state, "renewals"), first + 2, Thread(programs.renew, (rules, token)))


def _start_operator(rules: Algorithm, state: State) -> Iterator[Step]:
    for row in () if state.threads[OPERATOR] else state.tables.parked:
        if row.state == "DEAD":
            yield f"replay {row.event}", _set(state, OPERATOR, Thread(programs.act, (rules, row.event, "replay")))
        if state.faults.discards:
            thread = Thread(programs.act, (rules, row.event, "discard"))
            yield f"discard {row.event}", _set(_use(state, "discards"), OPERATOR, thread)


def _inject_faults(state: State) -> Iterator[Step]:
    hold = state.tables.hold
    if hold and hold.claim and not hold.due and (hold.claim not in state.tokens or state.faults.expiries):
        after = _use(state, "expiries") if hold.claim in state.tokens else state
        tables = state.tables._replace(hold=hold._replace(due=True))
        yield "the lease expires", after._replace(tables=tables, leases=state.leases - {hold.claim}, may_repeat=True)
    if state.faults.rebalances:
        yield from _redeliver("rebalance", _use(state, "rebalances")._replace(owner=1 - state.owner))
    for process, token in enumerate(state.tokens) if state.faults.crashes else ():
        after = _set_buffer(_use(state, "crashes"), process, ())._replace(
            threads=tuple(None if index // 3 == process else thread for index, thread in enumerate(state.threads)),
            tokens=tuple(f"{each}'" if each == token else each for each in state.tokens),
            leases=state.leases - {token},
            may_repeat=True,
        )
        label = f"{token} crashes"
        yield from _redeliver(label, after) if process == state.owner else [(label, after)]


def _redeliver(label: str, state: State) -> Iterator[Step]:
    """Acknowledgments are sent in groups and can be lost, so the broker may also repeat acknowledged events."""
    for offset in range(state.acknowledged + 1):
        buffer = (*state.buffers[state.owner], *range(offset, state.events))
        yield f"{label}, delivery from event {offset}", _set_buffer(state, state.owner, buffer)


def _set(state: State, index: int, thread: Thread | None) -> State:
    return state._replace(threads=(*state.threads[:index], thread, *state.threads[index + 1 :]))


def _set_buffer(state: State, process: int, buffer: tuple[int, ...]) -> State:
    return state._replace(buffers=(state.buffers[0], buffer) if process else (buffer, state.buffers[1]))


def _use(state: State, fault: str) -> State:
    return state._replace(faults=state.faults._replace(**{fault: getattr(state.faults, fault) - 1}))
