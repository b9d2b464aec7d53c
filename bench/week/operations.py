"""Time the shop's routine work: pruning, traffic, a restart of the database, the dashboard and a search."""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from statistics import median
from unittest.mock import patch

from sqlalchemy import Engine, ExceptionContext, event, func, select, text

from bench.commands.sizing import RATE
from bench.runs import Summary
from bench.week.history import count_row_ids
from bench.week.shop import Shop
from pillarbox.db import clock
from pillarbox.db.errors import mysql_error_code, sqlstate_of
from pillarbox.db.schema import outbox_event
from pillarbox.ops.dashboard import DashboardOptions, User
from pillarbox.ops.dashboard.http import Request
from pillarbox.ops.dashboard.site import Site
from pillarbox.support.config import Config
from services.waiting import wait_until

PRUNED_ORDERS = 560  # The orders of one minute, which is the default interval of pruning.

_PAGES = ("now", "events", "failures", "waiting", "consumers", "doctor", "log")
_MYSQL_TIMEOUT = 3024
_POSTGRES_TIMEOUT = "57014"


def measure_operations(engine: Engine, restart_server: Callable[[], None], orders: int) -> Summary:
    """Return the seconds that each step took, and the statements that timed out."""
    # With this interval, the relay and the consumers also look for old rows during the other steps.
    with patch.dict(os.environ, PILLARBOX_RETENTION__INTERVAL="1"), collect_timeouts() as timeouts:
        summary: Summary = {"prune": _time_pruning(engine)}

        shop = Shop(engine)
        with shop.box.running():
            summary["event"] = _time_traffic(shop, orders)

            restart_server()
            engine.dispose()
            summary["restart"] = _time_orders(shop, 20)

            summary |= _time_dashboard(engine)

    return summary | {"timeouts": timeouts}


@contextmanager
def collect_timeouts() -> Iterator[list[str]]:
    """Collect this process's statements that time out, including those that succeed in a retry."""
    statements: list[str] = []

    def record(context: ExceptionContext) -> None:
        error = context.original_exception
        by_server = mysql_error_code(error) == _MYSQL_TIMEOUT or sqlstate_of(error) == _POSTGRES_TIMEOUT
        if context.statement and (by_server or "timed out" in str(error)):
            statements.append(context.statement)

    event.listen(Engine, "handle_error", record)
    try:
        yield statements
    finally:
        event.remove(Engine, "handle_error", record)


def read_expiring_age(engine: Engine, orders: int) -> float:
    """Return the retention period, in seconds, with which this many of the oldest orders have expired."""
    query = select(outbox_event.c.recorded_at).order_by(outbox_event.c.id).offset(count_row_ids(orders) - 1).limit(1)
    with engine.connect() as connection:
        added_at = clock.aware(connection.execute(query).scalar_one())
    return (datetime.now(UTC) - added_at).total_seconds()


def _time_pruning(engine: Engine) -> float:
    """Return the time from the shop's start until the oldest orders, their timers and their messages are gone."""

    def read_progress() -> tuple[int, int]:
        with engine.connect() as connection:
            first_id = connection.execute(select(func.min(outbox_event.c.id))).scalar_one()
            messages = connection.scalar(text("SELECT SUM(first_offset) FROM pillarbox_broker_partition"))

        return first_id, messages

    def is_pruned() -> bool:
        first_id, messages = read_progress()
        return first_id - id_before >= count_row_ids(PRUNED_ORDERS) and messages - messages_before >= PRUNED_ORDERS

    id_before, messages_before = read_progress()
    shop = Shop(engine, retention=read_expiring_age(engine, PRUNED_ORDERS))
    shop.place_order()  # The newest event is never pruned.

    with shop.box.running():
        started_at = time.monotonic()
        wait_until(is_pruned, 120, "the relay to prune")
        seconds = time.monotonic() - started_at
        shop.wait_until_handled()

    return seconds


def _time_traffic(shop: Shop, orders: int) -> float:
    """Place orders at the shop's rate. Return the median time until all consumers have handled one."""
    times = []
    for _ in range(orders):
        times.append(_time_orders(shop, 1))
        time.sleep(max(0.0, 1 / RATE - times[-1]))
    return median(times)


def _time_orders(shop: Shop, orders: int) -> float:
    started_at = time.monotonic()
    for _ in range(orders):
        shop.place_order()
    shop.wait_until_handled()
    return time.monotonic() - started_at


def _time_dashboard(engine: Engine) -> Summary:
    """Open each page of the menu, search for the oldest order, and open its event."""
    with engine.connect() as connection:
        oldest = connection.execute(select(outbox_event).order_by(outbox_event.c.id).limit(1)).one()

    config = Config(database=engine, broker="database")
    with closing(Site(config, DashboardOptions(), secrets.token_hex())) as site:
        pages = {page: _time_page(site, page) for page in _PAGES}
        search = _time_page(site, "events", f"q={oldest.event_key}", expected=oldest.event_id)
        pages["event"] = _time_page(site, "event", f"id={oldest.event_id}", expected=oldest.event_key)

    return {"pages": pages, "search": search}


def _time_page(site: Site, page: str, query: str = "", expected: str = "") -> float:
    """Return the time until the page has all of its panels, starting with an empty cache."""
    request = Request("GET", page, query, {}, User("bench", "operator"))

    def load_complete_page() -> str:
        response = site.handle(request)
        if response.status != 200:
            raise RuntimeError(f"The page {page} has the status {response.status}.")

        return "" if b"data-pending" in response.body else response.body.decode()

    site.sources.clear_cache()
    started_at = time.monotonic()
    html = wait_until(load_complete_page, 60, f"the page {page}")
    seconds = time.monotonic() - started_at

    if "card unavailable" in html or expected not in html:
        raise RuntimeError(f"The page {page} is incomplete:\n{html}")

    site.sources.status().result(60)  # Each page starts this query, which must not delay the next page.
    return seconds
