"""A column of the matrix, a way of sending or of consuming: what each window does to it. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from pillarbox_lab.model import Fail, Fault, Impossible, LoseResponse, NotRun, Outcome, Plan, Planned
from pillarbox_lab.windows import window as window_of

_NO_NETWORK: Final = (
    "SQLite is a file that the process itself writes: there is no answer that could be lost on the way."
)
_NO_ROCKETMQ: Final = "Only RocketMQ has half messages; give --rocketmq."
_NEVER_ASKED: Final = Impossible("The broker never asks the application: however long that is away, it is W2.")
_OTHER_SIDE: Final = {
    "consuming": Impossible("A window of the consuming side; how the event was sent plays no part in it."),
    "sending": Impossible("A window of the sending side; how the event is consumed plays no part in it."),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Column:
    """``plans`` are by window, or by ``W3 on rabbitmq`` where it matters on which server. Missing: of the other side.

    ``needs`` is the one broker that has what it takes; ``needs_log``: it reads the database's log.
    """

    id: str
    name: str
    summary: str
    plans: Mapping[str, Plan]
    needs: str | None = None
    needs_log: bool = False

    def plan(self, window: str, database: str, broker: str) -> Plan:
        """Where this window's fault is in this program on these servers, and what comes of it."""
        keys = (f"{window} on {broker}", f"{window} on {database}", window)
        otherwise = _NEVER_ASKED if window == "B5" else _OTHER_SIDE[window_of(window).side]
        plan = next((self.plans[key] for key in keys if key in self.plans), otherwise)
        if not isinstance(plan, Planned):
            return plan
        if self.needs_log and database == "sqlite":
            return NotRun(plan.expected, plan.why, "SQLite has no log to read; give --database.")
        if self.needs == "rocketmq" != broker:
            return NotRun(plan.expected, plan.why, _NO_ROCKETMQ)
        if self.needs not in (None, broker):
            return NotRun(plan.expected, plan.why, f"Only Kafka has such a transaction; this run is on {broker}.")
        if isinstance(plan.fault, LoseResponse):
            if plan.fault.server == "database" and database == "sqlite":
                return NotRun(plan.expected, plan.why, _NO_NETWORK)
            if plan.fault.server == "broker" and broker == "embedded":
                return replace(plan, fault=discard_response(plan.fault))
        return plan


def planned(fault: Fault, *expected: Outcome, why: str, possible: frozenset[Outcome] = frozenset()) -> Planned:
    """A cell that runs; without outcomes, NOTHING is expected."""
    return Planned(fault, frozenset(expected or {Outcome.NOTHING}), why, possible)


def discard_response(fault: LoseResponse) -> Fail:
    """What amounts to the same where the broker's answer cannot be lost on the way: the process gets and drops it."""
    if fault.point.startswith("relay."):
        return Fail("relay.stored")
    return Fail("sender.committed" if fault.point == "s4.database-committed" else "sender.acknowledged")
