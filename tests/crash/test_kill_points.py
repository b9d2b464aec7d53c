"""Real processes, killed with SIGKILL at each named point: no ghost, no loss, every effect once.

The order service, the relay and the stock service are those of ``pillarbox_lab.demo``; here each run is killed at one point
only, so that a failure names the place.
"""

import pytest

from pillarbox_lab.demo.comparison import run_strategy
from pillarbox_lab.demo.options import DemoOptions
from pillarbox_lab.demo.services import failing_orders
from pillarbox_lab.verdict import Tally
from tests.crash.pairs import PAIRS

pytestmark = pytest.mark.matrix("each_case")

ORDERS = 80
POINTS = [  # role, point, which passage of it
    ("shop", "shop.before-commit", 20),
    ("shop", "shop.after-commit", 20),
    ("relay", "relay.after-claim", 2),
    ("relay", "relay.after-confirm", 2),
    ("relay", "relay.after-settle", 2),
    ("stock", "consumer.after-handler", 20),
    ("stock", "consumer.after-commit", 20),
]


@pytest.fixture(params=[pytest.param(one, id=str(one), marks=[pytest.mark.long] if one.again else []) for one in PAIRS])
def options(request: pytest.FixtureRequest) -> DemoOptions:
    """Where this run lives: one database server and one broker."""
    database, broker = request.param.urls(request)
    return DemoOptions(only="outbox", database=database, broker=broker, orders=ORDERS, failing=0.1)


@pytest.mark.timeout(150)
@pytest.mark.parametrize(("role", "point", "times"), POINTS, ids=[point for _, point, _ in POINTS])
def test_a_process_killed_there_makes_no_ghost_no_loss_and_no_second_effect(
    options: DemoOptions, role: str, point: str, times: int
) -> None:
    """M01, M05, M12 and C001, C002, C006, C084: whatever dies, and wherever, nothing is missing or too much."""
    faults = {"shop": [], "relay": [], "stock": []} | {role: [(point, times)]}

    tally, kills = run_strategy("outbox", options, lambda progress: None, faults)

    assert kills[role] == 1, f"the {role} never came to {point}"
    assert (tally.ghosts, tally.losses, tally.applied_twice) == (0, 0, 0), tally
    assert tally.orders == tally.applied == _expected(options, point)
    assert _redelivered_where_it_must(tally, point)


def _expected(options: DemoOptions, point: str) -> int:
    """Orders that must exist: all but those that failed, and the one whose shop died before its commit."""
    died_uncommitted = 1 if point == "shop.before-commit" else 0
    return options.orders - len(failing_orders(options.orders, options.failing, options.seed)) - died_uncommitted


def _redelivered_where_it_must(tally: Tally, point: str) -> bool:
    """A relay that dies after the confirm must send again, a consumer that dies before its acknowledgement must get
    it again: otherwise the kill did not hit where it says."""
    if point in ("relay.after-confirm", "consumer.after-commit", "consumer.after-handler"):
        return tally.duplicates_delivered > 0
    return True
