"""The balance, from what is in both databases: nothing that the services say of themselves is believed."""

from typing import NamedTuple

from sqlalchemy import Connection, Engine, text

from pillarbox_lab.verdict import Tally, tally


class Balance(NamedTuple):
    """Counts of orders. All of ``ghosts``, ``lost``, ``twice`` and ``wrong`` must be 0.

    ``ghosts``: the stock service heard of an order that does not exist. ``lost``: an order whose fate is not known when
    all is drained. ``twice``: reserved more than once. ``wrong``: confirmed without goods, cancelled with goods, or
    pieces that are neither on the shelf nor reserved. ``account``: the stock service's answers, by event id.
    """

    orders: int
    confirmed: int
    cancelled: int
    ghosts: int
    lost: int
    twice: int
    wrong: int
    account: Tally

    @property
    def holds(self) -> bool:
        """Whether nothing is amiss."""
        return self.account.balanced and not (self.ghosts or self.lost or self.twice or self.wrong)


def undecided(orders: Engine) -> int:
    """Orders whose fate is not known yet."""
    with orders.connect() as connection:
        return _number(connection, "SELECT COUNT(*) FROM orders WHERE state = 'placed'")


def balance(orders: Engine, stock: Engine, pieces: int) -> Balance:
    """Compare both databases; ``pieces``: how many there were on all shelves at the beginning."""
    with orders.connect() as ours:
        states = _pairs(ours, "SELECT number, state FROM orders")
        events = _pairs(ours, "SELECT aggregate_id, event_id FROM outbox_event")
    with stock.connect() as theirs:
        heard = list(theirs.execute(text("SELECT event_id FROM inbox_event WHERE consumer = 'stock'")).scalars())
        reserved = list(theirs.execute(text("SELECT number FROM reservations")).scalars())
        answered = list(theirs.execute(text("SELECT aggregate_id FROM outbox_event")).scalars())
        on_shelves = _number(theirs, "SELECT SUM(free) FROM shelves")
    placed, applied = ([events.get(number, number) for number in numbers] for numbers in (states, answered))
    account = tally(placed, len(events), heard, applied, None)
    with_goods = set(reserved)
    ghosts = account.ghosts + len(with_goods - states.keys())
    amiss = [n for n, state in states.items() if state != "placed" and (state == "confirmed") != (n in with_goods)]
    return Balance(
        orders=len(states),
        confirmed=_count(states, "confirmed"),
        cancelled=_count(states, "cancelled"),
        ghosts=ghosts,
        lost=_count(states, "placed"),
        twice=len(reserved) - len(with_goods),
        wrong=len(amiss) + abs(pieces - on_shelves - len(reserved)),
        account=account,
    )


def _count(states: dict[str, str], state: str) -> int:
    return sum(one == state for one in states.values())


def _pairs(connection: Connection, sql: str) -> dict[str, str]:
    return {str(one): str(other) for one, other in connection.execute(text(sql))}


def _number(connection: Connection, sql: str) -> int:
    return int(connection.execute(text(sql)).scalar() or 0)
