"""The model's state: a database, a broker, two relays and the writers, small enough to explore completely.

There is one partition, one destination, the two keys ``A`` and ``B``, and up to three events. Event IDs start at 0,
and a set of events is a bit mask. All states are hashable.
"""

from typing import NamedTuple

KEYS = "AB"


class Relay(NamedTuple):
    """A relay's memory. rules.py describes the phases."""

    phase: str = "-"
    current: bool = False  # its lease is still valid; the relay itself cannot see this
    watermark: int = 0  # the low watermark: reads start at this ID
    in_flight: bool = False  # the relay believes that in_flight_max_id is set in the database
    holds: str = "--"  # the holds it knows for A and B: - none, b backoff, d dead, r drain
    read_to: int = 0  # every event that it has read below this ID has left the queue
    proposed: int = 0  # a proposed low watermark
    watched: int = 0  # the open transactions that the proposed watermark waits for
    next_watermark: int = 0  # the next low watermark, if the current batch leaves no event behind
    draining_key: str = ""  # the key whose parked events are in the batch; empty for ready events
    batch: tuple[int, ...] = ()
    results: str = ""  # per event: C confirmed, R retry, P permanent, V unavailable, w withheld, X poison
    park: int = 0  # the events to park behind a hold
    last: int = 0  # one above the highest id that was read
    more: bool = False  # the read was limited by the batch size
    counted: int = 0  # the suspects whose crash count it has incremented
    recovery_end: int = 0  # crash recovery applies to events below this ID
    crashes: int = 0


class State(NamedTuple):
    """The state of the whole system."""

    # the writers
    todo: str  # the keys of the events that are not written yet
    keys: str  # the key of each event ID that has been assigned
    open: int  # the events in uncommitted transactions
    committed: int
    # the tables
    ready: int = 0
    held: int = 0
    retry: int = 0
    dead: int = 0
    discarded: int = 0
    holds: str = "--"
    isolated_attempts: tuple[int, ...] = (0, 0, 0)
    released: bool = True  # no relay owns the partition
    revoked: bool = False  # the lease was made to expire although its owner is running
    watermark: int = 0
    in_flight: bool = False
    recovery_end: int = 0
    crashes: int = 0
    # the broker
    seen: int = 0
    # the relays, in no particular order
    relays: tuple[Relay, Relay] = (Relay(), Relay())
    # how many more faults of each kind may occur
    stalls: int = 0
    kills: int = 0
    disconnects: int = 0
    failures: int = 0
    rollbacks: int = 0
    operators: int = 0
    releases: int = 0
    poison_crashes: int = 0  # how often the poison event has crashed a relay


def bits(mask: int) -> list[int]:
    """Return the IDs in a mask in ascending order."""
    return [number for number in range(mask.bit_length()) if mask >> number & 1]


def mask_of(state: State, key: str) -> int:
    """Return the mask of all events with this key."""
    return sum(1 << number for number, event_key in enumerate(state.keys) if event_key == key)


def with_mode(holds: str, key: str, mode: str) -> str:
    """Return the holds with the mode of one key replaced."""
    return mode + holds[1] if key == "A" else holds[0] + mode


def mode_of(holds: str, key: str) -> str:
    """Return the hold mode of a key."""
    return holds[KEYS.index(key)]
