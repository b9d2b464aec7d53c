"""A consumer with failures of each kind that an operator repairs in the dashboard."""

from __future__ import annotations

from collections import Counter

from sqlalchemy import text
from sqlalchemy.orm import Session

from pillarbox import Consumer, Event, FailurePolicy, Outbox, Received, install, relay_for
from pillarbox.errors import EffectInDoubtError
from services.waiting import wait_until
from tests.support.cli.shop import Shop
from tests.support.ops.dashboard import DashboardHarness
from tests.support.ops.failing_consumers import NO_RETRY


class FailingShop:
    """The orders 1 to 25 get a 410, and order 410 gets a 503. Customer 42 is gone, and one payment is in doubt."""

    def __init__(self, dashboard: DashboardHarness, inbox_url: str, topic: str = "orders") -> None:
        install(inbox_url, ["inbox"])
        self.dashboard, self.topic = dashboard, topic
        self.inbox = Shop(inbox_url, dashboard.shop.broker)
        self.inbox.execute("CREATE TABLE handled (name VARCHAR(40))")
        self.is_repaired = False
        self.calls = 0

        failures = FailurePolicy(retry=NO_RETRY)
        self.consumer = Consumer(
            f"stock-{topic}", database=inbox_url, broker=self.inbox.broker, sources=[topic], failures=failures
        )
        self.consumer.on("order.created")(self._handle)

    def _charge(self, key: str) -> dict[str, str]:
        self.calls += 1
        raise TimeoutError("the bank did not respond")

    def _handle(self, event: Received, session: Session) -> None:
        name, error = event.key, event.payload.get("error")
        if name == "payment":
            try:
                name = self.consumer.effects.call(event, "charge", self._charge)["id"]
            except TimeoutError as timeout:
                raise EffectInDoubtError("No response.") from timeout
        elif error and not (self.is_repaired and "503" in error):
            raise RuntimeError(error)
        session.execute(text("INSERT INTO handled VALUES (:name)"), {"name": name})

    def fail(self) -> None:
        """Publish the events, and wait until the running consumer has parked them."""
        errors = [(str(n), f"订单{n}返回410") for n in range(1, 26)] + [("410", "订单410返回503")]
        errors += [("42", "the customer is gone"), *[("42", None)] * 30, ("payment", None)]
        events = [Event({"error": error}, type="order.created", key=key) for key, error in errors]
        with self.dashboard.engine.begin() as connection:
            self.payment_id = Outbox().add_all(connection, events, to=self.topic)[-1].id
        relay_for(self.dashboard.shop.database, self.inbox.broker).run(until_empty=True)
        wait_until(lambda: self.count("state", "parked") == {"DEAD": 28, "HELD": 30}, 90)

    def count(self, column: str, table: str) -> Counter[object]:
        return Counter(value for (value,) in self.inbox.rows(f"SELECT {column} FROM pillarbox_inbox_{table}"))

    def assert_repaired(self) -> None:
        """The 410s and customer 42 are discarded, order 410 is handled, and the payment has the corrected result."""
        wait_until(lambda: not self.count("state", "parked"), 60)
        assert sorted(self.inbox.rows("SELECT name FROM handled")) == [("410",), ("ch_7",)]
        assert self.count("action", "repair") == {"discard": 25 + 31, "replay": 3}
        assert (self.count("answer", "effect"), self.calls) == ({'{"id": "ch_7"}': 1}, 1)

        resolutions = "SELECT acted_by, previous_state FROM pillarbox_inbox_audit WHERE verdict = 'done'"
        assert sorted(self.inbox.rows(resolutions)) == [("ann", "done"), ("ann", "unknown")]
