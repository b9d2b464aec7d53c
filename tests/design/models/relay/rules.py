"""The relay's algorithm, as transitions from one state to the next.

A relay is in one of these phases:

- ``-``: It owns no partition.
- ``o``: It owns the partition and is idle.
- ``2``: It is between two statements of one read. This happens only if the ``one_snapshot`` rule is disabled.
- ``h``: It is about to record that events are in flight.
- ``p``: It is publishing, one message per step.
- ``s``: It is about to settle the batch.

An idle relay may read at any step, or not for any number of steps. That covers lost, late and needless wake-ups.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from tests.design.models.explore import InvariantError
from tests.design.models.relay.settle import settled
from tests.design.models.relay.state import KEYS, Relay, State, bits, mask_of, mode_of, with_mode

Step = tuple[str, State]

RECOVERY_BATCH_SIZES = (256, 64, 16, 4, 1)
MAX_ISOLATED_CRASHES = 3


@dataclass(frozen=True)
class Rules:
    """The rules that make the algorithm correct. Disabling any one of them must cause a violation."""

    writers_lock: bool = True  # a writer locks its key from before it gets an ID until it commits
    read_from_watermark: bool = True  # each read starts at the low watermark, not where the last read ended
    one_snapshot: bool = True  # a batch is read by one statement
    one_batch_in_flight: bool = True  # a relay does not read while its previous batch is in flight
    fence_read: bool = True  # a relay that lost the partition reads nothing
    wait_for_writers: bool = True  # the low watermark waits for all transactions that were open
    read_again: bool = True  # the low watermark also waits for a read after those transactions
    withhold: bool = True  # after a failure, later events of that key in the batch are not published
    hold_successors: bool = True  # a failed event puts a hold on its key
    free_when_empty: bool = True  # a hold is removed only when no event waits behind it
    fence_settle: bool = True  # a settlement with an outdated fencing token is rejected
    record_in_flight: bool = True  # events are recorded as in flight before they are published
    count_crashes: bool = True  # an isolated suspect's crash count is incremented before it is published
    count_crashes_once: bool = True  # that count is incremented only once per lease
    recover_parked: bool = True  # crash recovery also applies to parked events
    revoke_keeps_owner: bool = True  # revoking a lease does not release it, so the next owner counts a crash
    fence_after_revoking: bool = True  # taking over a revoked lease changes the fencing token, like any takeover


@dataclass(frozen=True)
class Algorithm:
    """Generates the possible steps under a set of rules.

    Attributes:
        poison: The ID of the event that crashes any relay that publishes it, or -1.
        kinds: The possible broker failures. R is a retryable rejection, P a permanent rejection, U an unknown outcome
            of a message that arrived, V an unavailable broker, and W an unavailable broker that stored the message.
    """

    rules: Rules = Rules()
    batch: int = 3
    poison: int = -1
    kinds: str = "RUPVW"

    def steps(self, state: State) -> Iterator[Step]:
        """Yield every possible next step."""
        yield from self._writers(state)
        yield from self._operator(state)
        if not (self.rules.revoke_keeps_owner or state.released or any(relay.current for relay in state.relays)):
            yield "the lease of a crashed relay is released", state._replace(released=True)
        for number in range(1 if state.relays[0] == state.relays[1] else 2):
            yield from self._relay(state, number)

    # Writers and operators ----------------------------------------------------------------------------------------

    def _writers(self, state: State) -> Iterator[Step]:
        for key in sorted(set(state.todo)):
            if not (self.rules.writers_lock and state.open & mask_of(state, key)):
                yield (
                    f"a writer gets ID {len(state.keys)} for {key}",
                    state._replace(
                        todo=state.todo.replace(key, "", 1),
                        keys=state.keys + key,
                        open=state.open | 1 << len(state.keys),
                    ),
                )
        for event_id in bits(state.open):
            bit = 1 << event_id
            yield (
                f"{event_id} commits",
                state._replace(open=state.open & ~bit, committed=state.committed | bit, ready=state.ready | bit),
            )
            if state.rollbacks:
                yield f"{event_id} rolls back", state._replace(open=state.open & ~bit, rollbacks=state.rollbacks - 1)

    def _operator(self, state: State) -> Iterator[Step]:
        for event_id in bits(state.dead) if state.operators else ():
            bit, key = 1 << event_id, state.keys[event_id]
            changed = state._replace(
                dead=state.dead & ~bit, operators=state.operators - 1, holds=with_mode(state.holds, key, "r")
            )
            isolated_attempts = (*state.isolated_attempts[:event_id], 0, *state.isolated_attempts[event_id + 1 :])
            yield (
                f"{event_id} is replayed",
                changed._replace(retry=state.retry | bit, isolated_attempts=isolated_attempts),
            )
            yield f"{event_id} is discarded", changed._replace(discarded=state.discarded | bit)

    # Relays -------------------------------------------------------------------------------------------------------

    def _relay(self, state: State, index: int) -> Iterator[Step]:
        relay = state.relays[index]
        if relay.phase == "-":
            yield from self._acquire(state, index)
            return
        if state.kills:
            yield f"relay {index} crashes", _with_relay(state, index, Relay(), kills=state.kills - 1)
        if relay.current:
            yield from self._connection(state, index, relay)
        if relay.phase == "o":
            yield from self._idle(state, index, relay)
        elif relay.phase == "2":
            yield from self._second_read(state, index, relay)
        elif relay.phase == "h":
            yield from self._record_in_flight(state, index, relay)
        elif relay.phase == "p":
            yield from self._publish(state, index, relay)
        elif relay.current or not self.rules.fence_settle:
            if not self.rules.one_batch_in_flight and relay.batch and not relay.draining_key:
                yield from self._second_read(state, index, relay)
            yield f"relay {index} settles {relay.batch} {relay.results}", settled(state, index, relay, self.rules)
        else:
            yield f"relay {index} is refused", _with_relay(state, index, Relay())

    def _connection(self, state: State, index: int, relay: Relay) -> Iterator[Step]:
        """Yield the effects of a lost database connection. The relay keeps running, and may be publishing."""
        if state.revoked:
            yield f"relay {index} reconnects and renews its lease", state._replace(revoked=False)
        elif state.disconnects:
            state = state._replace(disconnects=state.disconnects - 1)
            yield f"relay {index} is disconnected, and its lease is revoked", state._replace(revoked=True)
            if relay.phase == "s":
                after = settled(state, index, relay, self.rules)
                survivors = (Relay() if other.current else other for other in after.relays)
                yield (
                    f"relay {index} settles, gets no response, and abandons the partition",
                    after._replace(relays=_sorted(*survivors)),
                )

    def _acquire(self, state: State, index: int) -> Iterator[Step]:
        other = state.relays[1 - index]
        needs_stall = other.current and not state.revoked
        if needs_stall and not state.stalls:
            return
        recovery_end, crashes = state.recovery_end, state.crashes
        if not state.released and state.in_flight:
            crashes, recovery_end = crashes + 1, max(recovery_end, state.committed.bit_length())
        owner = Relay(
            "o",
            True,
            state.watermark,
            holds=state.holds,
            read_to=state.watermark,
            recovery_end=recovery_end,
            crashes=crashes,
        )
        is_unfenced = other.current and state.revoked and not self.rules.fence_after_revoking
        yield (
            f"relay {index} acquires",
            state._replace(
                relays=_sorted(owner, other._replace(current=is_unfenced)),
                stalls=state.stalls - needs_stall,
                revoked=False,
                released=False,
                in_flight=False,
                recovery_end=recovery_end,
                crashes=crashes,
            ),
        )

    def _idle(self, state: State, index: int, relay: Relay) -> Iterator[Step]:
        if not relay.current:
            yield f"relay {index} learns that it lost", _with_relay(state, index, Relay())
            if self.rules.fence_read:
                return
        yield from self._read(state, index, relay)
        for key in KEYS:
            if mode_of(relay.holds, key) in "br" or mode_of(state.holds, key) == "r":
                yield from self._drain(state, index, relay, key)
        if relay.read_to > max(relay.watermark, relay.proposed) and relay.proposed == 0:
            watched = state.open if self.rules.wait_for_writers else 0
            yield (
                f"relay {index} proposes the watermark {relay.read_to}",
                _with_relay(state, index, relay._replace(proposed=relay.read_to, watched=watched)),
            )
        if state.releases and relay.current:
            yield (
                f"relay {index} releases",
                _with_relay(state, index, Relay(), releases=state.releases - 1, released=True, in_flight=False),
            )
        unheld_retries = state.retry & sum(mask_of(state, key) for key in KEYS if mode_of(state.holds, key) == "-")
        if unheld_retries and relay.current:
            watermark = min(relay.watermark, bits(unheld_retries)[0])
            yield (
                f"relay {index} moves what is due",
                _with_relay(
                    state,
                    index,
                    relay._replace(watermark=watermark, read_to=watermark),
                    ready=state.ready | unheld_retries,
                    retry=state.retry & ~unheld_retries,
                    watermark=watermark,
                ),
            )

    def _size(self, relay: Relay, is_drain: bool = False) -> int:
        if relay.crashes < 1 or (is_drain and not self.rules.recover_parked):
            return self.batch
        return min(self.batch, RECOVERY_BATCH_SIZES[min(relay.crashes, len(RECOVERY_BATCH_SIZES)) - 1])

    def _read(self, state: State, index: int, relay: Relay) -> Iterator[Step]:
        has_passed = relay.proposed > 0 and not relay.watched & state.open
        next_watermark = relay.proposed if has_passed else 0
        if has_passed and not self.rules.read_again:
            relay = relay._replace(watermark=max(relay.watermark, relay.proposed))
        rows = [event_id for event_id in bits(state.ready) if event_id >= relay.watermark]
        if not rows and not next_watermark:
            return
        size = self._size(relay) if self.rules.one_snapshot else 1
        relay = relay._replace(
            next_watermark=next_watermark, proposed=0 if next_watermark else relay.proposed, draining_key=""
        )
        relay = self._with_rows(state, relay, rows[:size], more=len(rows) > size)
        phase = "2" if not self.rules.one_snapshot else "h" if relay.batch else "s"
        yield (
            f"relay {index} reads {rows[:size]}",
            _with_relay(state, index, self._skip_recording(relay._replace(phase=phase))),
        )

    def _second_read(self, state: State, index: int, relay: Relay) -> Iterator[Step]:
        rows = [event_id for event_id in bits(state.ready) if event_id >= relay.last][: self.batch - len(relay.batch)]
        if relay.phase == "s" and not rows:
            return
        first, phase = relay.batch, "p" if relay.phase == "s" else "h" if relay.batch or rows else "s"
        relay = self._with_rows(state, relay, rows, more=relay.more)
        relay = relay._replace(batch=first + relay.batch, phase=phase)
        yield f"relay {index} continues reading {rows}", _with_relay(state, index, self._skip_recording(relay))

    def _with_rows(self, state: State, relay: Relay, rows: list[int], *, more: bool) -> Relay:
        park = [event_id for event_id in rows if mode_of(relay.holds, state.keys[event_id]) != "-"]
        batch = tuple(event_id for event_id in rows if event_id not in park)
        return relay._replace(
            batch=batch,
            park=relay.park | sum(1 << event_id for event_id in park),
            last=max(rows[-1] + 1 if rows else 0, relay.last if relay.phase in "2s" else relay.watermark),
            more=more,
            watermark=relay.watermark if self.rules.read_from_watermark or not rows else rows[-1] + 1,
        )

    def _drain(self, state: State, index: int, relay: Relay, key: str) -> Iterator[Step]:
        rows = bits((state.retry | state.held) & mask_of(state, key))
        holds = with_mode(relay.holds, key, "r" if mode_of(state.holds, key) == "r" else mode_of(relay.holds, key))
        size = 1 if mode_of(holds, key) == "b" else self._size(relay, is_drain=True)
        batch = tuple(rows[:size])
        relay = relay._replace(
            phase="h" if batch else "s", holds=holds, draining_key=key, batch=batch, more=len(rows) > size
        )
        yield (
            f"relay {index} reads {batch} from the parked events",
            _with_relay(state, index, self._skip_recording(relay)),
        )

    def _skip_recording(self, relay: Relay) -> Relay:
        needed = self.rules.record_in_flight and not relay.in_flight
        return (
            relay._replace(phase="p") if relay.phase == "h" and not needed and not self._is_isolated(relay) else relay
        )

    def _is_isolated(self, relay: Relay) -> bool:
        in_recovery = relay.crashes >= len(RECOVERY_BATCH_SIZES) and (
            not relay.draining_key or self.rules.recover_parked
        )
        return in_recovery and self.rules.count_crashes

    def _record_in_flight(self, state: State, index: int, relay: Relay) -> Iterator[Step]:
        if not relay.current:
            yield f"relay {index} is refused", _with_relay(state, index, Relay())
            return
        event_id = relay.batch[0]
        bit = 1 << event_id
        if not self._is_isolated(relay) or (relay.counted & bit and self.rules.count_crashes_once):
            yield (
                f"relay {index} records the batch as in flight",
                _with_relay(state, index, relay._replace(phase="p", in_flight=True), in_flight=True),
            )
            return
        isolated_attempts = (
            *state.isolated_attempts[:event_id],
            state.isolated_attempts[event_id] + 1,
            *state.isolated_attempts[event_id + 1 :],
        )
        is_poison = isolated_attempts[event_id] > MAX_ISOLATED_CRASHES
        relay = relay._replace(phase="s" if is_poison else "p", results="X" if is_poison else "", in_flight=True)
        relay = relay._replace(counted=relay.counted | bit)
        yield (
            f"relay {index} counts a crash against {event_id}",
            _with_relay(state, index, relay, in_flight=True, isolated_attempts=isolated_attempts),
        )

    # The broker ---------------------------------------------------------------------------------------------------

    def _publish(self, state: State, index: int, relay: Relay) -> Iterator[Step]:
        event_id = relay.batch[len(relay.results)]
        if event_id == self.poison:
            yield (
                f"{event_id} kills relay {index}",
                _with_relay(state, index, Relay(), poison_crashes=state.poison_crashes + 1),
            )
            yield (
                f"{event_id} arrives and kills relay {index}",
                _with_relay(_arrived(state, event_id), index, Relay(), poison_crashes=state.poison_crashes + 1),
            )
            return
        yield (
            f"relay {index} sends {event_id}",
            _with_relay(_arrived(state, event_id), index, self._with_result(state, relay, "C")),
        )
        if state.failures:
            for kind in self.kinds:
                changed = _arrived(state, event_id) if kind in "UW" else state
                result = {"U": "R", "W": "V"}.get(kind, kind)
                yield (
                    f"relay {index} sends {event_id}: {kind}",
                    _with_relay(changed, index, self._with_result(state, relay, result), failures=state.failures - 1),
                )

    def _with_result(self, state: State, relay: Relay, result: str) -> Relay:
        """Add the result of one message, and mark the following messages as withheld if their key has failed."""
        results = relay.results + result
        while self.rules.withhold and len(results) < len(relay.batch):
            key = state.keys[relay.batch[len(results)]]
            sent = zip(relay.batch, results, strict=False)
            if not any(state.keys[event_id] == key and outcome != "C" for event_id, outcome in sent):
                break
            results += "w"
        return relay._replace(results=results, phase="s" if len(results) == len(relay.batch) else "p")


def _arrived(state: State, event_id: int) -> State:
    """Record that the broker received an event, and check that no earlier event of its key is missing."""
    bit = 1 << event_id
    if state.seen & bit:
        return state
    earlier = mask_of(state, state.keys[event_id]) & (bit - 1) & state.committed
    if missing := earlier & ~state.seen & ~state.discarded:
        raise InvariantError(f"{event_id} arrives before {bits(missing)}")
    if mask_of(state, state.keys[event_id]) & state.seen & -bit and not state.discarded & bit:
        raise InvariantError(f"{event_id} arrives after a later one")
    return state._replace(seen=state.seen | bit)


def _sorted(a: Relay, b: Relay) -> tuple[Relay, Relay]:
    return (a, b) if a <= b else (b, a)


def _with_relay(state: State, index: int, relay: Relay, **changes: object) -> State:
    return state._replace(relays=_sorted(relay, state.relays[1 - index]), **changes)


@dataclass(frozen=True)
class InvariantCheck:
    """Returns a description of the invariant that a state violates, or an empty string."""

    poison: int
    max_deaths: int
    failures: bool

    def __call__(self, state: State) -> str:
        accounted_for = state.ready | state.held | state.retry | state.dead | state.discarded | state.seen
        if lost := state.committed & ~accounted_for:
            return f"lost: {bits(lost)}"
        if state.poison_crashes > self.max_deaths:
            return f"the poison event crashed {state.poison_crashes} relays"
        if not self.failures and (unexpected := state.dead & ~(1 << self.poison if self.poison >= 0 else 0)):
            return f"dead without a reason: {bits(unexpected)}"
        return ""


def is_good_end(state: State) -> bool:
    """Return True if every event is published, is a dead letter, or is held behind a dead letter."""
    if state.todo or state.open or state.ready or any(relay.phase not in "-o" for relay in state.relays):
        return False
    for key in KEYS:
        key_events, mode = mask_of(state, key), mode_of(state.holds, key)
        if mode == "d" and not state.dead & key_events:
            return False
        if (state.held | state.retry) & key_events and mode != "d":
            return False
    return True
