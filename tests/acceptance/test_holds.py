"""`pillarbox failures` shows and unblocks a key that is held behind a dead letter."""

from __future__ import annotations

from typing import NamedTuple

import pytest

from pillarbox import Event, Outbox
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.events.partitions import hash_of, partition_of
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop
from tests.support.outbox.state_query import DELIVERIES


class HeldShop(NamedTuple):
    """A shop with three events for order 7. The first is a dead letter, and the other two are held behind it."""

    shop: Shop
    ids: list[str]

    @property
    def env(self) -> dict[str, str]:
        return self.shop.env

    def states(self) -> list[object]:
        return [row[0] for row in self.shop.rows(f"SELECT status FROM {DELIVERIES} ORDER BY id")]

    def published_ids(self) -> list[str]:
        """Return the event IDs in the order in which the broker stored them."""
        sql = "SELECT event_id FROM pillarbox_receipt JOIN pillarbox_event USING (id) ORDER BY broker_offset"
        return [str(row[0]) for row in self.shop.rows(sql)]


@pytest.fixture
def held(shop: Shop) -> HeldShop:
    engine = create_own_engine(shop.database)
    outbox = Outbox(bind=engine)
    with engine.begin() as connection:
        events = [Event({"n": n}, type="order.created", aggregate=("order", 7)) for n in range(3)]
        ids = [str(queued.id) for queued in outbox.add_all(connection, events, to="orders")]
    engine.dispose()
    key_hash, destination_hash = hash_of("7"), hash_of("orders")
    head = int(str(shop.rows("SELECT MIN(id) FROM pillarbox_event")[0][0]))
    for sql in (
        "INSERT INTO pillarbox_parked (partition_no, key_hash, id, destination_no, state, attempts,"
        " destination_hash, error, error_at)"
        f" SELECT partition_no, key_hash, id, destination_no,"
        f" CASE WHEN id = {head} THEN 'DEAD' ELSE 'HELD' END, 3, {destination_hash},"
        " 'unroutable: [no] such exchange', '2026-01-01 00:00:00.000' FROM pillarbox_ready",
        "DELETE FROM pillarbox_ready",
        "INSERT INTO pillarbox_hold (partition_no, key_hash, destination_hash, mode, head_id, since,"
        f" destination, reason) VALUES ({partition_of(key_hash)}, {key_hash}, {destination_hash}, 'dead', {head},"
        " '2026-01-01 00:00:00.000', 'orders',"
        " 'unroutable: [no] such exchange')",
    ):
        shop.execute(sql)
    return HeldShop(shop, ids)


def drain(inline: Inline, shop: Shop) -> int:
    result = inline.run("relay", "--until-empty", "--timeout", "30", "--json", env=shop.env)
    return int(result.json["sent"])


def test_holds_appear_in_status_and_in_the_list_with_their_reason(inline: Inline, held: HeldShop) -> None:
    counts = inline.run("status", "--json", env=held.env).json
    assert (counts["relay"]["counts"]["HELD"], counts["relay"]["counts"]["DEAD"], counts["waiting"]) == (2, 1, 2)
    assert "total 0 0 2 1" in " ".join(inline.run("status", env=held.env).out.split())
    listing = inline.run("failures", "list", "--json", env=held.env).json
    (failure,) = listing["failures"]
    expected = {"key": "7", "destination": "orders", "state": "DEAD", "event_id": held.ids[0], "held": 2}
    assert failure.items() >= expected.items()
    table = inline.run("failures", "list", env=held.env).out
    assert all(part in table for part in (held.ids[0], "orders", "dead letter", "[no] such exchange"))


def test_a_replayed_head_is_sent_first_and_the_others_follow_in_order(inline: Inline, held: HeldShop) -> None:
    assert drain(inline, held.shop) == 0
    assert inline.run("failures", "replay", held.ids[0], env=held.env).code == 0
    assert drain(inline, held.shop) == 3
    assert held.published_ids() == held.ids
    assert inline.run("failures", "list", "--json", env=held.env).json["failures"] == []


def test_release_lets_later_events_overtake_the_dead_letter(inline: Inline, held: HeldShop) -> None:
    released = inline.run("failures", "release", held.ids[0], env=held.env)
    assert (released.code, released.out) == (0, "Released 1 event.\n")
    assert drain(inline, held.shop) == 2
    assert "its key was released" in inline.run("trace", held.ids[0], env=held.env).out
    assert held.states() == ["DEAD", "SENT", "SENT"]
    assert held.published_ids() == held.ids[1:]


def test_a_whole_destination_is_released_at_once(inline: Inline, held: HeldShop) -> None:
    assert inline.run("failures", "release", "--destination", "orders", "--yes", env=held.env).code == 0
    assert drain(inline, held.shop) == 2


@pytest.mark.matrix("once")
@pytest.mark.parametrize("by_key", [True, False])
def test_discard_keeps_the_head_for_auditing_and_unblocks_later_events(
    inline: Inline, held: HeldShop, by_key: bool
) -> None:
    arguments = ["failures", "discard", *(["--key", "7", "--yes"] if by_key else held.ids[:1])]
    result = inline.run(*arguments, "--reason", "order was cancelled", "--by", "anna", env=held.env)
    assert result.code == 0, result.err
    assert drain(inline, held.shop) == 2
    assert held.states() == ["DISCARDED", "SENT", "SENT"]
    audit = held.shop.rows("SELECT action, acted_by, reason, attempts, error FROM pillarbox_repair")
    assert audit == [("discard", "anna", "order was cancelled", 3, "unroutable: [no] such exchange")]
    assert "1 discarded" in inline.run("status", env=held.env).out
    assert inline.run("failures", "replay", held.ids[0], env=held.env).code == 1
    shown = inline.run("failures", "show", held.ids[0], "--json", env=held.env).json
    assert [letter["state"] for letter in shown["failures"]] == ["DISCARDED"]
    assert shown["repairs"][0]["acted_by"] == "anna"
    assert "discarded" in inline.run("failures", "show", held.ids[0], env=held.env).out


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (("failures", "release"), 2),
        (("failures", "release", "7", "--all", "--destination", "orders"), 2),
        (("failures", "release", "--all"), 1),
        (("failures", "discard", "some-id"), 2),
        (("failures", "release", "nobody"), 1),
        (("failures", "discard", "nobody", "--reason", "x"), 1),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else str(value),
)
def test_unknown_targets_exit_with_1_and_invalid_arguments_with_2(
    inline: Inline, shop: Shop, arguments: tuple[str, ...], code: int
) -> None:
    assert inline.run(*arguments, env=shop.env).code == code
