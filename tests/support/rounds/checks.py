"""The invariants that must hold at the end of a round."""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from random import Random

from sqlalchemy import Engine

from pillarbox import Inbox
from tests.support.rounds.broker import Arrival, Broker
from tests.support.rounds.harnesses import UNORDERED, Rows


def find_unfinished(rows: Rows) -> list[str]:
    """Describe the remaining work. Only dead letters and the events held behind them may remain at the end."""
    remaining = [f"{row_id} is ready" for row_id in sorted(rows.ready)]
    dead_keys = {rows.ordering_key(*key) for key, state in rows.parked.items() if state == "DEAD"}
    for key, state in sorted(rows.parked.items()):
        ordering_key = rows.ordering_key(*key)
        if state == "DEAD" or (state == "HELD" and rows.holds.get(ordering_key) == "dead"):
            continue
        remaining.append(f"{key} is {state} ({rows.errors[key]}), hold {rows.holds.get(ordering_key)}")
    remaining += [f"hold {ordering_key} {mode}" for ordering_key, mode in rows.holds.items() if mode != "dead"]
    remaining += [
        f"hold {key} has no dead head" for key, mode in rows.holds.items() if mode == "dead" and key not in dead_keys
    ]
    return remaining


def find_violations(rows: Rows, broker: Broker, rolled_back: Collection[str], *, keep_order: bool) -> Iterator[str]:
    """Yield a description of each ordering error, lost event, wrong receipt and ghost message."""
    yield from _check_order(rows, broker, keep_order=keep_order)
    yield from _check_losses(rows, broker)
    yield from _check_receipts(rows, broker)
    for arrival in broker.arrivals:
        if arrival.message.event_id in rolled_back:
            yield f"ghost message: {arrival} was rolled back"


def _check_order(rows: Rows, broker: Broker, *, keep_order: bool) -> Iterator[str]:
    row_ids = {messages[0].event_id: row_id for row_id, messages in rows.events.items()}
    unordered = {messages[0].event_id for messages in rows.events.values() if messages[0].event_type == UNORDERED}
    first: dict[tuple[str, str], dict[int, int]] = defaultdict(dict)
    for index, arrival in enumerate(broker.arrivals):
        message = arrival.message
        if (
            message.key is None
            or message.event_id in unordered
            or (not keep_order and (message.event_id, message.destination) in broker.failed)
        ):
            continue
        first[message.destination, message.key].setdefault(row_ids.get(message.event_id, -1), index)
    for ordering_key, first_arrivals in first.items():
        if list(first_arrivals) != sorted(first_arrivals):
            yield f"out of order in {ordering_key}: first occurrences of {list(first_arrivals)}"
    if keep_order:
        yield from _check_gaps(rows, first)


def _check_gaps(rows: Rows, first: dict[tuple[str, str], dict[int, int]]) -> Iterator[str]:
    """Check that no event arrived while an earlier event of its key is missing, as the hold policy requires."""
    for (destination, key), first_arrivals in first.items():
        ordered = {
            row_id: messages
            for row_id, messages in rows.events.items()
            if messages[0].key == key and messages[0].event_type != UNORDERED
        }
        expected = [
            row_id
            for row_id, messages in ordered.items()
            if destination in {message.destination for message in messages}
        ]
        if missing := [row_id for row_id in expected if row_id < max(first_arrivals) and row_id not in first_arrivals]:
            yield f"sent although {missing} was not, in {(destination, key)}: {list(first_arrivals)}"


def _check_losses(rows: Rows, broker: Broker) -> Iterator[str]:
    arrived = Counter((arrival.message.event_id, arrival.message.destination) for arrival in broker.arrivals)
    for row_id, messages in rows.events.items():
        for destination_no, message in enumerate(messages):
            in_tables = [(row_id, destination_no) in table for table in (rows.ready, rows.parked, rows.receipts)]
            if sum(in_tables) != 1:
                yield f"({row_id}, {destination_no}) is in {sum(in_tables)} of (ready, parked, receipts): {in_tables}"
            if (row_id, destination_no) in rows.receipts and not arrived[message.event_id, message.destination]:
                yield f"({row_id}, {destination_no}) has a receipt, but is not at the broker"


def _check_receipts(rows: Rows, broker: Broker) -> Iterator[str]:
    offsets: dict[tuple[str, str], set[int]] = defaultdict(set)
    for arrival in broker.arrivals:
        offsets[arrival.message.event_id, arrival.message.destination].add(arrival.offset)
    for (row_id, destination_no), receipt in rows.receipts.items():
        message = rows.events[row_id][destination_no]
        if receipt.offset is not None and receipt.offset not in offsets[message.event_id, message.destination]:
            yield f"the receipt of ({row_id}, {destination_no}) has the wrong offset {receipt.offset}"


def check_inbox_effects(engine: Engine, arrivals: list[Arrival], random: Random) -> Iterator[str]:
    """Consume the arrivals through the real inbox with crashes and redeliveries, and check each is applied once."""
    index = 0
    while index < len(arrivals):
        batch = arrivals[index : index + random.randint(1, 20)]
        crashes = random.random() < 0.2
        with engine.connect() as connection:
            for arrival in batch:
                _apply(connection, arrival)
            if crashes:
                connection.rollback()
            else:
                connection.commit()
        # A crash redelivers the whole batch. A lost acknowledgment redelivers a part of it.
        index += 0 if crashes else random.randint(1, len(batch)) if random.random() < 0.2 else len(batch)
    with engine.connect() as connection:
        rows = connection.exec_driver_sql("SELECT consumer, event_id, COUNT(*) FROM effect GROUP BY 1, 2").all()
    for consumer, event_id, count in rows:
        if count != 1:
            yield f"{consumer} applied {event_id} {count} times"
    expected = {(arrival.message.destination, arrival.message.event_id) for arrival in arrivals}
    if missing := expected - {(row[0], row[1]) for row in rows}:
        yield f"never applied: {missing}"


def _apply(connection, arrival: Arrival) -> None:  # type: ignore[no-untyped-def]
    message = arrival.message
    consumer = re.sub("[:/]", "-", message.destination)
    if Inbox(consumer).once(connection, message.event_id):
        connection.exec_driver_sql(
            f"INSERT INTO effect VALUES ('{message.destination}', '{message.event_id}', {arrival.offset:d})"
        )
