"""The settlement of a batch, which is a single transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.design.models.explore import InvariantError
from tests.design.models.relay.state import KEYS, Relay, State, bits, mask_of, mode_of, with_mode

if TYPE_CHECKING:
    from tests.design.models.relay.rules import Rules


def settled(state: State, index: int, relay: Relay, rules: Rules) -> State:
    """Return the state after ``relay``, which is at position ``index``, has settled its batch."""
    state = _update_rows(state, relay, rules)
    unpublished = [event_id for event_id, result in zip(relay.batch, relay.results, strict=True) if result in "Vw"]
    watermark, read_to = relay.watermark, relay.read_to
    if not relay.draining_key:
        read_to = min(unpublished) if unpublished else max(relay.last, relay.read_to)
        watermark = max(
            watermark,
            min(relay.next_watermark, min(unpublished, default=relay.last if relay.more else relay.next_watermark)),
        )
        if not rules.read_from_watermark:
            watermark = relay.watermark
    in_flight = bool(relay.more or unpublished)
    relay = relay._replace(holds=_known_holds(state, relay), watermark=watermark, read_to=read_to, in_flight=in_flight)
    if relay.crashes and not (
        _needs_recovery(state, relay, watermark) if rules.recover_parked else watermark < relay.recovery_end
    ):
        relay = relay._replace(crashes=0, recovery_end=0)
    relay = relay._replace(
        phase="o", draining_key="", batch=(), results="", park=0, last=0, more=False, next_watermark=0
    )
    relays = (relay, state.relays[1 - index])
    return state._replace(
        relays=(min(relays), max(relays)),
        watermark=watermark,
        in_flight=in_flight,
        recovery_end=relay.recovery_end,
        crashes=relay.crashes,
    )


def _update_rows(state: State, relay: Relay, rules: Rules) -> State:
    """Update rows by their exact keys, so that a row that no longer exists is not recreated."""
    ready, held, retry, dead, holds, isolated_attempts = (
        state.ready,
        state.held,
        state.retry,
        state.dead,
        state.holds,
        list(state.isolated_attempts),
    )
    for event_id, result in zip(relay.batch, relay.results, strict=True):
        bit, key = 1 << event_id, state.keys[event_id]
        existing = (held | retry if relay.draining_key else ready) & bit
        if result == "C" and not state.seen & bit:
            raise InvariantError(f"{event_id} has a receipt, but the broker does not have it")
        if result not in "Vw":
            isolated_attempts[event_id] = 0
            ready, held, retry = (
                (ready, held & ~bit, retry & ~bit) if relay.draining_key else (ready & ~bit, held, retry)
            )
        if result == "R":
            retry |= existing
            holds = with_mode(holds, key, "b") if rules.hold_successors else holds
        elif result in "PX":
            dead |= existing
            holds = with_mode(holds, key, "d") if rules.hold_successors else holds
    held |= relay.park & ready
    ready &= ~relay.park
    state = state._replace(
        ready=ready, held=held, retry=retry, dead=dead, holds=holds, isolated_attempts=tuple(isolated_attempts)
    )
    return (
        state._replace(holds=_holds_after_drain(state, relay, rules.free_when_empty)) if relay.draining_key else state
    )


def _holds_after_drain(state: State, relay: Relay, free_when_empty: bool) -> str:
    """Return the holds after a batch of parked events. A hold is removed once no event waits behind it."""
    if set(relay.results) - {"C"}:
        return state.holds
    waits = (state.held | state.retry) & mask_of(state, relay.draining_key) and free_when_empty
    return with_mode(state.holds, relay.draining_key, "r" if waits else "-")


def _known_holds(state: State, relay: Relay) -> str:
    """Return the holds that the relay knows about: its own changes, but not yet those of an operator."""
    keys = {state.keys[event_id] for event_id in relay.batch} | ({relay.draining_key} if relay.draining_key else set())
    return "".join(mode_of(state.holds if key in keys else relay.holds, key) for key in KEYS)


def _needs_recovery(state: State, relay: Relay, watermark: int) -> bool:
    """Return True while a ready or parked event that was in flight during the crash can still be published."""
    sendable = bits(state.held | state.retry)
    waits = any(
        event_id < relay.recovery_end and mode_of(state.holds, state.keys[event_id]) in "br" for event_id in sendable
    )
    return watermark < relay.recovery_end or waits
