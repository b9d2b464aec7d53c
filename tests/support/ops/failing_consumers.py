"""Run consumers whose handlers fail, so that the dashboard has failures to show."""

from pillarbox import Consumer, FailurePolicy, Received, RetryPolicy
from services.waiting import wait_until
from tests.support.ops.dashboard import DashboardHarness

RETRY_LATER = RetryPolicy(base=3_600, cap=3_600, jitter=False)
NO_RETRY = RetryPolicy(max_attempts=1)


def consume(dashboard: DashboardHarness, name: str, retry: RetryPolicy | None = None) -> None:
    """Run a consumer. With `retry`, its handler fails for the key "bad"."""
    shop, failures = dashboard.shop, FailurePolicy(retry=retry or NO_RETRY)
    consumer = Consumer(name, database=shop.database, broker=shop.broker, sources=["orders"], failures=failures)

    @consumer.on("order.created")
    def handle(event: Received) -> None:
        if retry and event.key == "bad":
            raise KeyError("sku")

    events = sum(dashboard.states().values())
    with consumer.start(60):
        wait_until(lambda: consumer.stats.acknowledged == events)


def fail_in_stock(dashboard: DashboardHarness, retry: RetryPolicy, *keys: str) -> None:
    dashboard.add(*keys)
    dashboard.relay().run(until_empty=True)
    consume(dashboard, "stock", retry)
