"""Audit the run by comparing the two databases, without relying on anything that the services report."""

from typing import NamedTuple

from sqlalchemy import Connection, Engine, text

from pillarbox_lab.verdict import Tally, tally_outcomes


class AuditResult(NamedTuple):
    """Counts of orders. ``ghosts``, ``lost``, ``twice`` and ``wrong`` must all be 0.

    Attributes:
        ghosts: Orders that the stock service received but that do not exist.
        lost: Orders that are still undecided after the system has drained.
        twice: Duplicate reservations.
        wrong: Orders confirmed without a reservation or cancelled with one, plus items that are unaccounted for.
        tally: The stock service's decisions, compared by event ID.
    """

    orders: int
    confirmed: int
    cancelled: int
    ghosts: int
    lost: int
    twice: int
    wrong: int
    tally: Tally

    @property
    def passed(self) -> bool:
        """Whether the audit found no problem."""
        return self.tally.is_consistent and not (self.ghosts or self.lost or self.twice or self.wrong)


def undecided(orders: Engine) -> int:
    """Count the orders that are neither confirmed nor cancelled."""
    with orders.connect() as connection:
        return _number(connection, "SELECT COUNT(*) FROM orders WHERE state = 'placed'")


def audit(orders: Engine, stock: Engine, initial_stock: int) -> AuditResult:
    """Compare the two databases. ``initial_stock`` is the total number of items at the start."""
    with orders.connect() as orders_db:
        states = _pairs(orders_db, "SELECT number, state FROM orders")
        events = _pairs(orders_db, "SELECT aggregate_id, event_id FROM pillarbox_event")

    with stock.connect() as stock_db:
        query = "SELECT event_id FROM pillarbox_inbox_event WHERE consumer = 'stock' AND applied_at IS NOT NULL"
        received = list(stock_db.execute(text(query)).scalars())
        reserved = list(stock_db.execute(text("SELECT number FROM reservations")).scalars())
        answered = list(stock_db.execute(text("SELECT aggregate_id FROM pillarbox_event")).scalars())
        on_shelves = _number(stock_db, "SELECT SUM(free) FROM shelves")

    placed = [events.get(number, number) for number in states]
    applied = [events.get(number, number) for number in answered]
    decisions = tally_outcomes(placed, events=len(events), published=received, applied=applied, deliveries=None)

    with_goods = set(reserved)
    ghosts = decisions.ghosts + len(with_goods - states.keys())
    decided = {number: state for number, state in states.items() if state != "placed"}
    inconsistent = [number for number, state in decided.items() if (state == "confirmed") != (number in with_goods)]
    unaccounted_items = abs(initial_stock - on_shelves - len(reserved))

    return AuditResult(
        orders=len(states),
        confirmed=_count(states, "confirmed"),
        cancelled=_count(states, "cancelled"),
        ghosts=ghosts,
        lost=_count(states, "placed"),
        twice=len(reserved) - len(with_goods),
        wrong=len(inconsistent) + unaccounted_items,
        tally=decisions,
    )


def _count(states: dict[str, str], state: str) -> int:
    return sum(value == state for value in states.values())


def _pairs(connection: Connection, sql: str) -> dict[str, str]:
    return {str(key): str(value) for key, value in connection.execute(text(sql))}


def _number(connection: Connection, sql: str) -> int:
    return int(connection.execute(text(sql)).scalar() or 0)
