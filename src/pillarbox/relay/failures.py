"""From an outcome to what is recorded: the failure classes and who is charged for them."""

from __future__ import annotations

from typing import Literal, NamedTuple, assert_never

from pillarbox.retry import RetryPolicy

Kind = Literal[
    "confirmed", "permanent", "retryable", "unavailable", "unknown", "unknown-in-outage", "destination-outage"
]


class NextState(NamedTuple):
    """``state``: SENT, RETRY (``due_in`` seconds), DEAD, or BACK (given back at once, uncharged).

    ``attempts`` is the number to store. ``outage`` says that this outcome opens the breaker.
    """

    state: Literal["SENT", "RETRY", "DEAD", "BACK"]
    attempts: int
    due_in: float | None = None
    outage: bool = False


def judge(kind: Kind, attempts: int, policy: RetryPolicy, chance: float) -> NextState:
    """Decide one event's fate.

    ``kind`` is the failure class, ``attempts`` the failures charged so far, ``chance`` a random number in [0, 1).
    Permanent is DEAD at once; retryable, and unknown on a healthy destination, are charged; an outage charges nobody.
    """
    match kind:
        case "confirmed":
            return NextState("SENT", attempts)
        case "permanent":
            return NextState("DEAD", attempts + 1)
        case "retryable" | "unknown":
            failed = attempts + 1
            if policy.exhausted(failed, unknown=kind == "unknown"):
                return NextState("DEAD", failed)
            return NextState("RETRY", failed, policy.delay(failed, chance))
        case "unavailable" | "unknown-in-outage" | "destination-outage":
            return NextState("BACK", attempts, outage=True)
        case _:
            assert_never(kind)
