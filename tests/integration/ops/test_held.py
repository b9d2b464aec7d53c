"""Held keys on every database: what an operator sees, and what his word changes."""

from __future__ import annotations

import json
import threading
from typing import Any, NamedTuple

import pytest
from sqlalchemy import text

from pillarbox.db.transactions import Transactions
from pillarbox.errors import ConfigError
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox.events.partitions import hash_of, partition_of
from pillarbox.ops import holds as ops
from pillarbox.ops.sql import holds
from pillarbox.ops.sql.dead_letters import RelayDeadLetterFilter
from pillarbox.ops.sql.facts import count_deliveries
from pillarbox.ops.sql.repair import discard, replay, skip_heads
from pillarbox.relay.store import EVERY_KEY, OrderingKey
from pillarbox_lab.conformance.store_harness import event
from tests.sql_outbox import SqlOutbox

Parked = dict[str, tuple[str, int, int]]


class Queue(NamedTuple):
    """A held key: its dead head, and the events behind it."""

    key: str
    messages: list[Message]

    @property
    def head(self) -> str:
        return self.messages[0].event_id


def give_up(outbox: SqlOutbox, numbers: list[int]) -> None:
    """As a relay does."""
    ids = ",".join(map(str, numbers))
    outbox.run(
        "INSERT INTO outbox_parked (partition_no, key_hash, id, destination_no, state, attempts, error, error_at)"
        f" SELECT partition_no, key_hash, id, destination_no, 'DEAD', 1, 'refused', '2026-01-01' FROM outbox_ready"
        f" WHERE id IN ({ids})",
        f"DELETE FROM outbox_ready WHERE id IN ({ids})",
    )


def moved(outbox: SqlOutbox) -> int:
    relay = outbox.relay()
    return len(relay.store.move_due(relay.leases, 10))


def dead_key(outbox: SqlOutbox, key: str, behind: int = 2, mode: str = "dead", state: str = "DEAD") -> Queue:
    messages = [event(key=key) for _ in range(1 + behind)]
    numbers = outbox.add(messages)
    give_up(outbox, numbers)
    key_hash, destination_hash, ids = hash_of(key), hash_of("things"), ",".join(map(str, numbers[1:])) or "0"
    due = "NULL" if mode == "dead" else "'2100-01-01'"
    outbox.run(
        f"UPDATE outbox_parked SET state = 'HELD', attempts = 0, destination_hash = {destination_hash} WHERE id IN ({ids})",
        f"UPDATE outbox_parked SET state = '{state}', claims = 2 WHERE id = {numbers[0]}",
        "INSERT INTO outbox_hold (partition_no, key_hash, destination_hash, mode, head_id, due_at, since, destination, reason)"
        f" VALUES ({partition_of(key_hash)}, {key_hash}, {destination_hash}, '{mode}', {numbers[0]}, {due},"
        " '2026-01-01', 'things', 'refused')",
    )
    return Queue(key, messages)


def modes(outbox: SqlOutbox) -> dict[int, str]:
    with outbox.engine.connect() as connection:
        rows = connection.execute(text("SELECT key_hash, mode FROM outbox_hold")).all()
        due = connection.execute(text("SELECT count(*) FROM outbox_hold WHERE mode = 'drain' AND due_at IS NULL"))
        assert due.scalar_one() == 0
    return {row[0]: row[1] for row in rows}


def parked(outbox: SqlOutbox) -> Parked:
    with outbox.engine.connect() as connection:
        rows = connection.execute(
            text(
                "SELECT e.event_id, p.state, p.attempts, p.claims FROM outbox_parked p"
                " JOIN outbox_event e ON e.id = p.id ORDER BY p.id"
            )
        )
        return {row[0]: (row[1], row[2], row[3]) for row in rows}


def audit(outbox: SqlOutbox) -> list[Any]:
    with outbox.engine.connect() as connection:
        return [
            tuple(row)
            for row in connection.execute(text("SELECT replayed_by, reason, attempts, error FROM outbox_replay"))
        ]


def test_a_replay_stays_parked_and_sets_its_key_to_drain(outbox: SqlOutbox) -> None:
    one, other = dead_key(outbox, "a"), dead_key(outbox, "b")
    with outbox.engine.begin() as connection:
        assert replay(connection, [one.head], by="ann", reason="mended") == 1
    found = parked(outbox)
    assert found[one.head] == ("RETRY", 0, 0)
    assert [found[one.event_id][0] for one in one.messages[1:]] == ["HELD", "HELD"]
    assert found[other.head][0] == "DEAD"
    assert modes(outbox) == {hash_of("a"): "drain", hash_of("b"): "dead"}
    assert audit(outbox) == [("ann", "mended", 1, "refused")]
    assert moved(outbox) == 0, "the owner of the partition sends it, in order"
    with outbox.engine.begin() as connection:
        assert replay(connection, [one.head], by="ann", reason="again") == 0


def test_a_replay_of_one_that_is_not_the_head_waits_for_its_turn(outbox: SqlOutbox) -> None:
    queue = dead_key(outbox, "a")
    ids = f"(SELECT id FROM outbox_event WHERE event_id = '{queue.messages[1].event_id}')"
    outbox.run(f"UPDATE outbox_parked SET state = 'DEAD' WHERE id = {ids}")
    with outbox.engine.begin() as connection:
        assert replay(connection, [queue.messages[1].event_id], by="ann", reason="") == 1
    assert modes(outbox) == {hash_of("a"): "dead"}
    assert parked(outbox)[queue.messages[1].event_id] == ("RETRY", 0, 0)


def test_a_replay_of_a_key_that_is_not_held_is_due_for_the_mover(outbox: SqlOutbox) -> None:
    queue = dead_key(outbox, "a", behind=0)
    outbox.run("DELETE FROM outbox_hold")
    with outbox.engine.begin() as connection:
        assert replay(connection, RelayDeadLetterFilter(), by="ann", reason="") == 1
    assert parked(outbox)[queue.head] == ("RETRY", 0, 0)
    assert moved(outbox) == 1


def test_a_replay_of_thousands_sets_each_hold_to_drain(outbox: SqlOutbox) -> None:
    keys = [f"key-{n}" for n in range(700)]
    give_up(outbox, outbox.add([event(key=key) for key in keys]))
    with outbox.engine.begin() as connection:
        connection.execute(
            text(
                "INSERT INTO outbox_hold (partition_no, key_hash, destination_hash, mode, head_id, since, destination, reason)"
                f" SELECT partition_no, key_hash, {hash_of('things')}, 'dead', id, '2026-01-01', 'things', ''"
                " FROM outbox_parked"
            )
        )
    with outbox.engine.begin() as connection:
        assert replay(connection, RelayDeadLetterFilter(), by="ann", reason="") == 700
    assert set(modes(outbox).values()) == {"drain"}
    assert len(modes(outbox)) == 700


def test_a_buried_letter_is_kept_for_the_record_and_its_key_goes_on(outbox: SqlOutbox) -> None:
    queue = dead_key(outbox, "a")
    with outbox.engine.begin() as connection:
        with pytest.raises(ConfigError):
            discard(connection, [queue.head], by=" ", reason="obsolete")
        assert discard(connection, [queue.head, queue.messages[1].event_id], by="ann", reason="obsolete") == 1
        assert discard(connection, [queue.head], by="ann", reason="obsolete") == 0
        assert replay(connection, [queue.head], by="ann", reason="") == 0
        found = count_deliveries(connection)
    assert parked(outbox)[queue.head][0] == "DISCARDED"
    assert modes(outbox) == {hash_of("a"): "drain"}
    assert audit(outbox) == [("ann", "discarded: obsolete", 1, "refused")]
    assert (found.counts["DISCARDED"], found.counts["HELD"], found.counts["DEAD"]) == (1, 2, 0)
    with outbox.engine.connect() as connection:
        shown = connection.execute(text("SELECT status FROM outbox_status ORDER BY id")).scalars().all()
    assert shown == ["DISCARDED", "HELD", "HELD"]


def test_what_is_held_is_listed_with_its_reason(outbox: SqlOutbox) -> None:
    first, second = dead_key(outbox, "ключ"), dead_key(outbox, "b", behind=1, mode="backoff", state="RETRY")
    whole = (
        "INSERT INTO outbox_hold (partition_no, key_hash, destination_hash, mode, head_id, due_at, since, destination, reason)"
        f" VALUES (3, -1, {hash_of('things')}, 'outage', 0, '2100-01-01', '2026-02-01', 'things', 'no leader')"
    )
    outbox.run(whole)
    with outbox.engine.connect() as connection:
        found = ops.list_holds(connection, destination=None, limit=10)
        assert ops.list_holds(connection, destination=None, limit=1).total == 3
        assert ops.list_holds(connection, destination="others", limit=10) == ([], 0)
        assert ops.list_holds(connection, destination="things", limit=10) == found
    assert found.total == 3
    by_key = {one.key: one for one in found.keys}
    assert found.keys[-1].key is None, "the oldest first"
    one = by_key["ключ"]
    assert (one.partition_no, one.destination, one.mode) == (partition_of(hash_of("ключ")), "things", "dead")
    assert (one.head_event_id, one.waiting, one.due_at, one.reason) == (first.head, 2, None, "refused")
    assert one.since.utcoffset() is not None
    assert (by_key["b"].head_event_id, by_key["b"].waiting, by_key["b"].mode) == (second.head, 1, "backoff")
    assert by_key["b"].due_at is not None
    assert (by_key[None].mode, by_key[None].reason) == ("outage", "no leader")
    assert json.dumps(by_key[None]._asdict(), default=str)


def test_releasing_a_key_lets_go_what_waits_and_leaves_the_dead_one_dead(outbox: SqlOutbox) -> None:
    queue, tables = dead_key(outbox, "a"), Transactions(outbox.engine)
    dead_key(outbox, "b")
    assert ops.release_key(tables, "a", "elsewhere") == 0
    assert ops.release_key(tables, "nobody", None) == 0
    assert ops.release_key(tables, "a", "things") == 1
    assert modes(outbox) == {hash_of("a"): "drain", hash_of("b"): "dead"}
    assert parked(outbox)[queue.head][0] == "DEAD"


def test_releasing_a_destination_lets_go_all_its_keys_and_no_others(outbox: SqlOutbox) -> None:
    tables = Transactions(outbox.engine)
    for key in ("a", "b", "c"):
        dead_key(outbox, key, behind=0)
    outbox.run(
        f"UPDATE outbox_hold SET destination_hash = 9, destination = 'x' WHERE key_hash = {hash_of('c')}",
        "INSERT INTO outbox_hold (partition_no, key_hash, destination_hash, mode, head_id, since, destination, reason)"
        f" VALUES (3, {EVERY_KEY}, {hash_of('things')}, 'outage', 0, '2026-02-01', 'things', '')",
    )
    assert ops.release_destination(tables, "things") == 3
    assert modes(outbox) == {hash_of("a"): "drain", hash_of("b"): "drain", EVERY_KEY: "drain", hash_of("c"): "dead"}


@pytest.mark.parametrize(("mode", "state"), [("dead", "DEAD"), ("backoff", "RETRY")])
def test_skipping_a_key_buries_its_head_whether_it_is_dead_or_still_tried(
    outbox: SqlOutbox, mode: str, state: str
) -> None:
    queue, tables = dead_key(outbox, "a", mode=mode, state=state), Transactions(outbox.engine)
    other = dead_key(outbox, "b", behind=0)
    assert ops.skip(tables, "nobody", None, by="ann", reason="") == 0
    assert ops.skip(tables, "a", None, by="ann", reason="cannot be right") == 1
    found = parked(outbox)
    assert [found[one.event_id][0] for one in queue.messages] == ["DISCARDED", "HELD", "HELD"]
    assert found[other.head][0] == "DEAD"
    assert modes(outbox) == {hash_of("a"): "drain", hash_of("b"): "dead"}
    assert audit(outbox) == [("ann", "discarded: cannot be right", 1, "refused")]


def test_only_the_deliveries_to_the_held_destination_are_touched(outbox: SqlOutbox) -> None:
    message = event(key="a")
    (number,) = outbox.add([message], [Destination("audit")])
    give_up(outbox, [number])
    key_hash = hash_of("a")
    for name, destination_no in (("things", 0), ("audit", 1)):
        outbox.run(
            f"UPDATE outbox_parked SET destination_hash = {hash_of(name)} WHERE destination_no = {destination_no}",
            "INSERT INTO outbox_hold (partition_no, key_hash, destination_hash, mode, head_id, since, destination, reason)"
            f" VALUES ({partition_of(key_hash)}, {key_hash}, {hash_of(name)}, 'dead', {number}, '2026-01-01',"
            f" '{name}', '')",
        )
    ordering_keys = [OrderingKey(partition_of(key_hash), key_hash, hash_of("audit"))]
    with outbox.engine.begin() as connection:
        assert holds.find_by_key(connection, "a", "audit") == ordering_keys
        assert skip_heads(connection, ordering_keys, by="ann", reason="") == 1
    with outbox.engine.connect() as connection:
        states = connection.execute(
            text("SELECT destination_no, state FROM outbox_parked ORDER BY destination_no")
        ).all()
        held = connection.execute(text("SELECT destination, mode FROM outbox_hold")).all()
    assert [tuple(one) for one in states] == [(0, "DEAD"), (1, "DISCARDED")]
    assert {tuple(one) for one in held} == {("things", "dead"), ("audit", "drain")}


def test_two_operators_at_once_bury_a_letter_once(outbox: SqlOutbox) -> None:
    queues = [dead_key(outbox, f"key-{n}", behind=0) for n in range(20)]
    ids, discarded = [one.head for one in queues], list[int]()

    def work(order: list[str]) -> None:
        discarded.append(Transactions(outbox.engine).write(lambda c: discard(c, order, by="me", reason="")))

    threads = [threading.Thread(target=work, args=(order,)) for order in (ids, ids[::-1])]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert sum(discarded) == 20
    assert len(audit(outbox)) == 20
    assert set(modes(outbox).values()) == {"drain"}
