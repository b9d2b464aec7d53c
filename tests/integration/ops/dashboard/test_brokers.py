"""The main pages and actions, with a database server and a broker of its own."""

import pytest

from pillarbox import Consumer, Event, FailurePolicy, Outbox, Received, relay_for
from services.waiting import wait_until
from tests.support.cli.shop import Shop
from tests.support.ops.dashboard import SCREENS, DashboardHarness
from tests.support.ops.failing_consumers import NO_RETRY
from tests.support.servers.rabbitmq_management import with_api

pytestmark = [pytest.mark.services, pytest.mark.matrix("each_combination")]


@pytest.mark.parametrize(
    ("dashboard", "broker"),
    [pytest.param("mysql", "kafka", marks=pytest.mark.kafka), ("postgres", "rabbitmq")],
    indirect=["dashboard"],
)
@pytest.mark.long
def test_an_operator_finds_and_repairs_failures(
    request: pytest.FixtureRequest, dashboard: DashboardHarness, broker: str
) -> None:
    url = request.getfixturevalue(f"{broker}_url")
    shop = dashboard.shop = Shop(dashboard.shop.database, url if broker == "kafka" else with_api(url))
    topic = request.getfixturevalue("make_topic")(1) if broker == "kafka" else "orders"
    name = f"stock-{topic}"
    failing, handled = {410, 503}, []
    failures = FailurePolicy(retry=NO_RETRY)
    consumer = Consumer(name, database=shop.database, broker=shop.broker, sources=[topic], failures=failures)

    @consumer.on("order.created")
    def reserve(event: Received) -> None:
        if event.payload["status"] in failing:
            raise RuntimeError(f"the warehouse answered {event.payload['status']}")
        handled.append(event.key)

    def publish(**statuses: int) -> list[str]:
        events = [Event({"status": status}, type="order.created", key=key) for key, status in statuses.items()]
        with dashboard.engine.begin() as connection:
            added = Outbox().add_all(connection, events, to=topic)
        relay_for(shop.database, shop.broker).run(until_empty=True)
        return [str(event.id) for event in added]

    def count_parked(state: str) -> int:
        return len(shop.rows(f"SELECT 1 FROM pillarbox_inbox_parked WHERE state = '{state}'"))

    with consumer.start(60):
        good, gone, *_ = publish(good=200, gone=410, first=503, second=503)
        publish(gone=200)
        wait_until(lambda: (count_parked("DEAD"), count_parked("HELD"), handled) == (3, 1, ["good"]), 60)

        page = dashboard.open()
        for screen in SCREENS:
            shown = page.go(screen)
            assert shown.status == 200
            assert "No response from" not in shown.text
        page.go("waiting").assert_text("gone")
        page.go("consumers").assert_text(name)
        page.go(f"event?id={good}").assert_text(f"Published, and handled by {name}")
        page.go(f"event?id={gone}").assert_text(f"Dead letter in {name}", "answered 410")
        page.go(f"ack?cause=consumer-dead-letters&subject={name}").send().assert_text("Acknowledged by ann")

        form = page.go("failures").assert_text("3 failed events, 1 reason", "503 in 2 events").click("replay these…")
        failing.remove(503)
        form.send(first="1").assert_text("the consumer handled it").send().assert_text("the consumer handled it")
        page.go("failures").click("Discard…").assert_text("answered 410").send(number="1")
        wait_until(lambda: len(handled) == 4, 60)

        page.go("consumers").click("Pause…").send().assert_text("Requested a pause")
        page.go(f"resume?consumer={name}").send().assert_text("Ended a pause")

    assert sorted(handled) == ["first", "gone", "good", "second"]
    page.go("failures").assert_text("No failed events")
    page.go(f"event?id={gone}").assert_text("Discarded by an operator")
    page.go("log").assert_text("Acknowledged a finding", "Replayed one", "Discarded 1 event", "Ended a pause")
