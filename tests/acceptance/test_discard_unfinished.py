"""`pillarbox discard-unfinished` discards each kind of unfinished work, and refuses a database that is in use."""

from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from pillarbox import Consumer, FailurePolicy, Received, RetryPolicy, relay_for
from tests.support.cli.incidents import until
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop
from tests.support.outbox.state_query import DELIVERIES

pytestmark = pytest.mark.parametrize("database_name", ["mysql", "postgres"], indirect=True)


def make_consumer(shop: Shop, name: str, handled: list[str] | None) -> Consumer:
    """Without `handled`, the handler fails."""
    policy = FailurePolicy(retry=RetryPolicy(max_attempts=1))
    consumer = Consumer(name, database=shop.database, broker=shop.broker, sources=["orders"], failures=policy)

    @consumer.on("order.created")
    def send_mail(event: Received) -> None:
        if handled is None:
            raise KeyError("address")
        handled.append(event.id)

    return consumer


def publish(shop: Shop, count: int) -> list[str]:
    event_ids = shop.add_events(count)
    relay_for(shop.database, shop.broker).run(until_empty=True)
    return event_ids


def wait_for_parked(shop: Shop, *states: str) -> None:
    until(
        lambda: sorted(state for (state,) in shop.rows("SELECT state FROM pillarbox_inbox_parked")) == [*states],
        "parking",
    )


def test_a_copy_runs_none_of_productions_unfinished_events(database_url: str, inline: Inline) -> None:
    shop, discard = Shop.create(database_url, "database"), ("discard-unfinished", "--reason", "copy")
    name = inline.run(*discard, "--dry-run", "--json", env=shop.env).json["database"]
    with make_consumer(shop, "mailer", None).start():
        publish(shop, 1)
        publish(shop, 1)
        wait_for_parked(shop, "DEAD", "HELD")
        until(lambda: shop.rows("SELECT 1 FROM pillarbox_inbox_consumer"), "a heartbeat")
        inline.run(*discard, "--confirm", name, env=shop.env).assert_stderr("may not be a copy")
    publish(shop, 3)  # These wait in the broker.
    shop.add_events(1)
    shop.dead_letter_all()
    shop.add_events(1)
    shop.execute("DELETE FROM pillarbox_ready")  # This makes the event an orphan.
    shop.add_events(1, available_at=datetime.now(UTC) + timedelta(days=1))
    shop.add_events(250)
    assert inline.run(*discard, "--confirm", "staging/shop", env=shop.env).code == 2

    assert inline.run(*discard, "--confirm", name, env=shop.env).code == 0

    assert shop.rows("SELECT affected FROM pillarbox_audit WHERE action = 'discard-unfinished'") == [(253 + 5 + 2,)]
    assert {*shop.rows(f"SELECT status FROM {DELIVERIES}")} == {("SENT",), ("DISCARDED",), ("CANCELED",)}
    new_events = publish(shop, 3)
    for consumer in ("mailer", "only-on-staging"):
        handled: list[str] = []
        with make_consumer(shop, consumer, handled).start():
            until(partial({*new_events}.issubset, handled), "the new events")
        assert sorted(handled) == sorted(new_events)
