"""`failures discard --key KEY --with-held` gives up on one key, and on nothing else."""

import json

import pytest

from pillarbox import Event, Outbox
from pillarbox.core.relay.sql.repair.failures import FailureFilter
from pillarbox.db.connections.transactions import Transactions
from pillarbox.ops.repair.plan import make_plan
from pillarbox.ops.sql.failures import Failures, Owner
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop, parked_event
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import event, hold_on, park

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

DISCARD = ("failures", "discard", "--key", "gone", "--with-held", "--reason", "the customer has left")


@pytest.fixture(params=["postgres", "mysql"])
def shop(request: pytest.FixtureRequest) -> Shop:
    return Shop.create(request.getfixturevalue(f"{request.param}_url"), "database")


def list_parked(shop: Shop) -> list[tuple[object, ...]]:
    return shop.rows("SELECT consumer, event_id FROM pillarbox_inbox_parked ORDER BY 1, 2")


def test_all_events_of_one_key_are_discarded_after_a_preview(shop: Shop, inline: Inline) -> None:
    shop.park(parked_event("first", "gone", "ConnectionError", delay=600), parked_event("other", "slow", "Timeout"))
    shop.park(*(parked_event(f"held-{n}", "gone") for n in range(230)), parked_event("other-held", "slow"))
    shop.park(parked_event("pending", "gone"), consumer="busy")  # Nothing has failed in this consumer.

    preview = inline.run(*DISCARD, "--dry-run", env=shop.env)
    assert "230 held events of order.created in stock on orders" in preview.out
    assert "231 events match" in preview.out
    assert inline.run(*DISCARD, env=shop.env).code != 0  # It needs a confirmation.
    assert len(list_parked(shop)) == 234

    result = inline.run(*DISCARD, "--yes", env=shop.env)

    assert (result.code, result.out.strip()) == (0, "Discarded 231 events.")
    assert list_parked(shop) == [("busy", "pending"), ("stock", "other"), ("stock", "other-held")]
    assert shop.rows("SELECT COUNT(*) FROM pillarbox_inbox_hold") == [(2,)]
    assert shop.rows("SELECT COUNT(*) FROM pillarbox_inbox_repair WHERE action = 'discard'") == [(231,)]


@pytest.mark.matrix("once")
def test_no_held_event_is_discarded_while_a_handler_of_its_key_may_be_running(shop: Shop, inline: Inline) -> None:
    shop.park(parked_event("first", "gone", "ConnectionError", delay=600), parked_event("held", "gone"))
    shop.execute("UPDATE pillarbox_inbox_hold SET claim = 'a worker'")

    result = inline.run(*DISCARD, "--yes", "--json", env=shop.env)

    assert result.code == 1
    assert [each["state"] for each in json.loads(result.out)["skipped"]] == ["RUNNING", "RUNNING"]
    assert len(list_parked(shop)) == 2


def test_the_option_requires_a_key(inline: Inline) -> None:
    result = inline.run("failures", "discard", "--all", "--with-held", "--reason", "test", "--database", "sqlite://")

    assert (result.code, "requires --key" in result.err) == (2, True)


@pytest.mark.matrix("once")
@pytest.mark.parametrize("is_due", [False, True])
def test_the_relay_discards_held_deliveries_only_for_the_failed_destination(outbox: SqlOutbox, is_due: bool) -> None:
    with outbox.engine.begin() as connection:
        Outbox().add_all(connection, [Event({}, type="t", key="gone") for _ in range(3)], to=["hooks", "audit"])
    outbox.add([event(key="other")])
    relay = outbox.relay()
    head, *held = (each for each in relay.read() if each.message.destination == "hooks")
    delay = 0.0 if is_due else 600.0
    parked = [park(head, "RETRY", delay), *(park(each, "HELD") for each in held)]
    relay.settle(parked=parked, holds=[hold_on(head, "backoff", delay)])

    failures = Failures([Owner(Transactions(outbox.engine))])
    plan = make_plan(failures, "discard", FailureFilter(key="gone"), with_held=True)
    applied = plan.apply(by="ann", reason="the customer has left")

    assert (plan.held, applied.changed, applied.skipped) == ({(None, "hooks", "t"): 2}, 3, [])
    assert len(applied.in_flight) == (3 if is_due else 0)
    assert outbox.rows("SELECT state FROM pillarbox_parked") == [("DISCARDED",)] * 3
    assert len(outbox.rows("SELECT 1 FROM pillarbox_ready")) == 4
