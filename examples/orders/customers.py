"""Simulated customers that send orders and retry until they get a definite response."""

import http.client
import json
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

TIMEOUT_SECONDS = 60.0


class OrderRequest(NamedTuple):
    """An order that a customer sends."""

    number: str
    item: str
    voucher: str | None = None


def generate_orders(count: int, *, short: float, refused: float) -> Iterator[OrderRequest]:
    """Yield ``count`` orders. The fraction ``short`` is out of stock, and the fraction ``refused`` shares a voucher.

    >>> [order.item for order in generate_orders(4, short=0.5, refused=0.0)]
    ['lamp', 'unicorn', 'lamp', 'unicorn']
    """
    for index in range(count):
        item = "unicorn" if _is_selected(index, short) else "lamp"
        voucher = "summer" if _is_selected(index, refused) else None
        yield OrderRequest(f"order-{index:05}", item, voucher)


def _is_selected(index: int, fraction: float) -> bool:
    """Return True for an evenly spaced fraction of all indexes."""
    return int((index + 1) * fraction) > int(index * fraction)


class ResponseCounts(NamedTuple):
    """The numbers of accepted orders, refused orders, and retried requests."""

    placed: int
    refused: int
    retries: int


def send(port: int, orders: Sequence[OrderRequest], *, customers: int, per_second: float) -> ResponseCounts:
    """Send the orders from ``customers`` threads at a limited rate. Raise TimeoutError if the service stays down."""
    pace = threading.Lock()
    start = time.monotonic()
    sent = iter(range(len(orders)))

    def send_order(order: OrderRequest) -> tuple[int, int]:
        with pace:
            due = start + next(sent) / per_second
        time.sleep(max(0.0, due - time.monotonic()))
        return _send_with_retries(port, order)

    with ThreadPoolExecutor(max_workers=customers) as pool:
        results = list(pool.map(send_order, orders))

    statuses = [status for status, _ in results]
    retries = sum(tries - 1 for _, tries in results)
    return ResponseCounts(placed=statuses.count(201), refused=statuses.count(409), retries=retries)


def _send_with_retries(port: int, order: OrderRequest) -> tuple[int, int]:
    body = json.dumps({"item": order.item, "quantity": 1, "voucher": order.voucher})
    deadline = time.monotonic() + TIMEOUT_SECONDS
    tries = 0
    while time.monotonic() < deadline:
        tries += 1
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
        try:
            connection.request("PUT", f"/orders/{order.number}", body, {"Content-Type": "application/json"})
            status = connection.getresponse().status
        except (OSError, http.client.HTTPException):
            status = 0  # The order may or may not have been placed. Retrying with the same number is safe.
        finally:
            connection.close()

        if status in (201, 409):
            return status, tries
        time.sleep(0.2)

    raise TimeoutError(f"no response for {order.number} within {TIMEOUT_SECONDS:g} s")
