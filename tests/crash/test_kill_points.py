"""Killing a process at any fault point causes no ghost message, no loss and no repeated effect.

The order service, relay and stock service come from ``pillarbox_lab.demo``. Each run is killed at a single fault point,
so that a failure identifies the point.
"""

import pytest

from pillarbox_lab.demo.comparison import run_strategy
from pillarbox_lab.demo.options import DemoOptions
from pillarbox_lab.demo.services import failing_orders
from pillarbox_lab.verdict import Tally
from tests.support.servers.pairs import PAIRS

pytestmark = pytest.mark.matrix("each_case")

ORDERS = 80
POINTS = [  # role, fault point, and how many times the point is reached before the kill
    ("shop", "shop.before-commit", 20),
    ("shop", "shop.after-commit", 20),
    ("relay", "relay.before-publish", 2),
    ("relay", "relay.after-confirm", 2),
    ("relay", "relay.after-settle", 2),
    ("stock", "consumer.after-handler", 20),
    ("stock", "consumer.after-commit", 20),
]


@pytest.fixture(
    params=[pytest.param(pair, id=str(pair), marks=[pytest.mark.long] if pair.long else []) for pair in PAIRS]
)
def options(request: pytest.FixtureRequest) -> DemoOptions:
    """Return the demo options for one database and one broker."""
    database, broker = request.param.urls(request)
    return DemoOptions(only="outbox", database=database, broker=broker, orders=ORDERS, failing=0.1)


@pytest.mark.timeout(150)
@pytest.mark.parametrize(("role", "point", "times"), POINTS, ids=[point for _, point, _ in POINTS])
def test_kill_at_a_fault_point_causes_no_ghost_loss_or_repeated_effect(
    options: DemoOptions, role: str, point: str, times: int
) -> None:
    faults = {"shop": [], "relay": [], "stock": []} | {role: [(point, times)]}

    tally, kills = run_strategy("outbox", options, lambda progress: None, faults)

    assert kills[role] == 1, f"the {role} never reached {point}"
    assert (tally.ghosts, tally.losses, tally.applied_twice) == (0, 0, 0), tally
    assert tally.orders == tally.applied == _expected_orders(options, point)
    assert _has_expected_redelivery(tally, point)


def test_the_withheld_first_batch_of_a_kafka_topic_is_not_a_confirmation(postgres_url: str, kafka_url: str) -> None:
    options = DemoOptions(only="outbox", database=postgres_url, broker=kafka_url, orders=20)
    faults = {"shop": [], "relay": [("relay.after-confirm", 1)], "stock": []}

    tally, _ = run_strategy("outbox", options, lambda progress: None, faults)

    assert tally.duplicates_delivered > 0


def _expected_orders(options: DemoOptions, point: str) -> int:
    """Return the number of committed orders, which excludes failed orders and one that is killed before its commit."""
    died_uncommitted = 1 if point == "shop.before-commit" else 0
    return options.orders - len(failing_orders(options.orders, options.failing, options.seed)) - died_uncommitted


def _has_expected_redelivery(tally: Tally, point: str) -> bool:
    """Check that the kill was well timed.

    A relay that is killed after the confirmation, or a consumer that is killed before it acknowledges, must cause a
    redelivery.
    """
    if point in ("relay.after-confirm", "consumer.after-commit", "consumer.after-handler"):
        return tally.duplicates_delivered > 0
    return True
