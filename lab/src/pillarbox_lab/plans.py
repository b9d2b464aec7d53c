"""Selects a strategy's plan for each window, and adapts the plan to the database and the broker of a run.

A *strategy* is a way to send or consume events.

A *window* is a gap between two steps in which a fault can do harm. A *plan* names the fault to inject there and the
expected outcomes. The results form a *matrix*, with a column per strategy, a row per window and a *cell* per test.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from pillarbox.support.text.i18n import gettext
from pillarbox_lab import windows
from pillarbox_lab.model import Fail, Fault, FaultResult, Impossible, LoseResponse, NotRun, Plan, Planned

_NO_TRANSACTION_CHECK: Final = Impossible(
    gettext("The broker never checks a transaction's state with the application, so any downtime is the same as W2.")
)
_DEFAULT_PLAN_BY_WINDOW_SIDE: Final = {
    "consuming": Impossible(gettext("This window occurs while consuming, so the sending strategy does not affect it.")),
    "sending": Impossible(gettext("This window occurs while sending, so the consuming strategy does not affect it.")),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class MatrixColumn:
    """The base class of sending and consuming strategies.

    Attributes:
        id: A short, stable identifier, such as `S1`.
        name: A name of a few words.
        summary: A sentence that describes the strategy's steps.
        plans: The plan for each window, by window ID. A key such as `W3 on rabbitmq` overrides the plan for one server.
        required_broker: The only broker that supports this strategy, or None if all do.
        needs_transaction_log: Whether the strategy reads the database's transaction log.
    """

    id: str
    name: str
    summary: str
    plans: Mapping[str, Plan]
    required_broker: str | None = None
    needs_transaction_log: bool = False

    def plan(self, window: str, database: str, broker: str) -> Plan:
        """Return the plan for a window on the given kinds of database and broker."""
        plan_keys = (f"{window} on {broker}", f"{window} on {database}", window)
        # A sending strategy has no plans for consuming windows, and vice versa. In window B5 the application is down
        # until the broker stops asking about its transaction, so only the RocketMQ strategy has a plan for B5.
        default = (
            _NO_TRANSACTION_CHECK if window == "B5" else _DEFAULT_PLAN_BY_WINDOW_SIDE[windows.get_window(window).side]
        )
        plan = next((self.plans[key] for key in plan_keys if key in self.plans), default)
        if not isinstance(plan, Planned):
            return plan
        if reason := self._missing_requirement(plan.fault, database, broker):
            return NotRun(plan.expected, plan.why, reason)
        if isinstance(plan.fault, LoseResponse) and plan.fault.server == "broker" and broker == "database":
            return replace(plan, fault=to_in_process_fault(plan.fault))

        return plan

    def _missing_requirement(self, fault: Fault, database: str, broker: str) -> str | None:
        if self.needs_transaction_log and database == "sqlite":
            return gettext("SQLite has no transaction log that Debezium can read. Pass --database.")
        if self.required_broker == "rocketmq" and broker != "rocketmq":
            return gettext("Only RocketMQ has half messages. Pass --rocketmq.")
        if self.required_broker not in (None, broker):
            return gettext("This strategy needs Kafka transactions, but the broker is {broker}.", broker=broker)
        if isinstance(fault, LoseResponse) and fault.server == "database" and database == "sqlite":
            return gettext("SQLite runs inside the process, so there is no network on which to lose a response.")
        return None


def planned(fault: Fault, *expected: FaultResult, why: str, possible: frozenset[FaultResult] = frozenset()) -> Planned:
    """Create the plan of a cell that runs. If no outcome is given, the fault is expected to do no harm.

    `possible` lists further outcomes that can occur depending on timing.
    """
    return Planned(fault, frozenset(expected or {FaultResult.NOTHING}), why, possible)


def to_in_process_fault(fault: LoseResponse) -> Fail:
    """Return an equivalent fault for a broker without a proxy: the process receives the response and discards it."""
    if fault.point.startswith("relay."):
        return Fail("relay.stored")
    # Strategy S4 commits to the database and then to Kafka, so it loses the response to the Kafka commit.
    return Fail("sender.committed" if fault.point == "s4.database-committed" else "sender.acknowledged")
