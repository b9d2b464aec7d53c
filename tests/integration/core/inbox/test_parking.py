"""Which events `park` stores, in which order, and when their holds are due.

These tests have no parameters, so that CI runs each of them on both MySQL and PostgreSQL, whose SQL differs.
"""

from collections.abc import Iterator
from datetime import UTC, datetime

import pytest
from sqlalchemy import Connection, Engine, insert

from pillarbox.core.inbox.sql import parking
from pillarbox.core.inbox.sql.claims import Release
from pillarbox.core.inbox.sql.holds import find_holds, lock_holds
from pillarbox.core.inbox.sql.parking import NewEvent
from pillarbox.core.inbox.sql.records import (
    ROWS_PER_STATEMENT,
    find_applied,
    find_unfinished,
    insert_records,
    start_records,
)
from pillarbox.core.inbox.sql.usage import count_retries, read_usage
from pillarbox.db.schema import inbox_erasure
from tests.support.consumer.parked_events import (
    DEAD,
    KEY,
    OTHER_KEY,
    RETRY,
    THIRD_KEY,
    Process,
    beside_other_consumers,
    new_event,
)
from tests.support.consumer.shared_database import shared_database
from tests.support.plugins.matrix import MAIN_DATABASES


@pytest.fixture(scope="module", params=["sqlite", *MAIN_DATABASES])
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, request.param, tmp_path_factory) as engine:
        yield engine


@pytest.fixture
def connection(database: Engine) -> Iterator[Connection]:
    with database.connect() as connection:
        yield connection


@pytest.fixture
def process(connection: Connection) -> Iterator[Process]:
    with beside_other_consumers(connection) as process:
        yield process


def erase(connection: Connection, *event_ids: str) -> None:
    rows = [{"event_id": event_id, "erased_at": datetime.now(UTC)} for event_id in event_ids]
    connection.execute(insert(inbox_erasure), rows)


def test_events_are_stored_behind_the_last_event_of_their_key(connection: Connection, process: Process) -> None:
    process.park("abc")
    process.claim()
    process.release(Release(KEY, finished={"a": "none"}))

    process.park("d")
    interleaved = [new_event("g"), new_event("z", key=OTHER_KEY), new_event("f"), new_event("y", key=OTHER_KEY)]
    parking.park(connection, "stock", interleaved)
    process.park("e")

    assert process.read_holds() == {KEY: ("bcdgfe", "due"), OTHER_KEY: ("zy", "due")}


def test_new_hold_is_scheduled_for_its_first_event(connection: Connection, process: Process) -> None:
    events = [new_event("a", RETRY), new_event("b", DEAD, OTHER_KEY), new_event("c", key=THIRD_KEY)]
    events += [new_event("d"), new_event("e", key=OTHER_KEY), new_event("f", DEAD, THIRD_KEY)]

    parking.park(connection, "stock", events)

    assert process.read_holds() == {KEY: ("ad", "delayed"), OTHER_KEY: ("be", "stopped"), THIRD_KEY: ("cf", "due")}


def test_later_events_change_neither_the_schedule_nor_the_claim_of_a_hold(
    connection: Connection, process: Process
) -> None:
    process.park("a", RETRY)
    process.park("b", DEAD, OTHER_KEY)
    assert process.park_and_claim(new_event("c", key=THIRD_KEY)) == {"c"}
    holds = lock_holds(connection, "stock", [KEY, OTHER_KEY, THIRD_KEY])

    other = Process(connection)
    for key in holds:
        assert not other.park_and_claim(new_event(f"alone-{key}", key=key))
        assert not other.park_and_claim(new_event(f"first-{key}", key=key), new_event(f"second-{key}", key=key))
        assert not other.park_and_claim(new_event(f"alone-{key}", key=key))
        parking.park(connection, "stock", [new_event(f"shared-{key}", key=key)], is_shared=True)

    assert [state for _, state in process.read_holds().values()] == ["delayed", "stopped", "claimed"]
    assert process.read_hold(THIRD_KEY).claim == process.claimant.token


def test_known_event_is_not_stored_and_leaves_no_hold(connection: Connection, process: Process) -> None:
    process.park("a", RETRY, OTHER_KEY)
    insert_records(connection, "stock", "b")
    erase(connection, "c")

    for event_ids in ("a", "b", "c", "abc"):
        assert process.park(event_ids, DEAD) == (set(), set())
        assert process.read_holds() == {OTHER_KEY: ("a", "delayed")}


def test_known_event_passes_neither_its_failure_nor_its_claim_to_the_next_event(
    connection: Connection, process: Process
) -> None:
    insert_records(connection, "stock", "ac")

    parking.park(connection, "stock", [new_event("a", DEAD), new_event("b")])
    assert not process.park_and_claim(new_event("c", key=OTHER_KEY), new_event("d", key=OTHER_KEY))

    assert process.read_holds() == {KEY: ("b", "due"), OTHER_KEY: ("d", "due")}


def test_known_event_does_not_affect_the_other_keys_of_its_call(connection: Connection, process: Process) -> None:
    insert_records(connection, "stock", "b")

    claimed_ids = process.park_and_claim(new_event("a"), new_event("b", key=OTHER_KEY), new_event("c", key=THIRD_KEY))

    assert claimed_ids == {"a", "c"}
    assert process.read_holds() == {KEY: ("a", "claimed"), THIRD_KEY: ("c", "claimed")}


def test_event_that_occurs_twice_in_one_call_keeps_its_first_position(process: Process) -> None:
    assert process.park("abac") == ({"a", "b", "c"}, {"a"})
    assert process.read_holds() == {KEY: ("abc", "due")}


def test_copy_of_an_event_from_another_source_leaves_no_hold(connection: Connection, process: Process) -> None:
    """No replay or discard could end that hold, so the later events of its key would wait forever."""
    copies = [new_event("a", DEAD, key) for key in (KEY, OTHER_KEY, THIRD_KEY)]

    parking.park(connection, "stock", [*copies, new_event("b", key=THIRD_KEY)])

    assert process.read_holds() == {KEY: ("a", "stopped"), THIRD_KEY: ("b", "due")}


def test_event_with_an_unfinished_record_is_stored_but_not_claimed(connection: Connection, process: Process) -> None:
    start_records(connection, "stock", "a")

    assert not process.park_and_claim(new_event("a"))

    assert process.read_holds() == {KEY: ("a", "due")}
    (event,) = process.claim().events
    assert (event.is_partly_committed, event.is_recorded) == (True, False)


def test_erased_event_gets_a_finished_record_instead_of_being_stored(connection: Connection, process: Process) -> None:
    erase(connection, "a", "b")
    start_records(connection, "stock", "bc")

    assert process.park("abcd").stored == {"c", "d"}

    assert find_applied(connection, "stock", "abcd") == {"a", "b"}
    assert find_unfinished(connection, "stock", "abcd") == {"c"}
    assert process.read_holds() == {KEY: ("cd", "due")}


def test_event_is_read_as_it_was_parked(connection: Connection, process: Process) -> None:
    headers, body = {"id": "a", "note": "☃"}, bytes(range(256))
    alone = NewEvent(KEY, "a", "orders", "3/14", "key", headers, body, RETRY._replace(attempts=2))
    together = [alone._replace(key_hash=OTHER_KEY, event_id=event_id) for event_id in "bc"]

    parking.park(connection, "stock", [alone])
    parking.park(connection, "stock", together)

    for key in (KEY, OTHER_KEY):
        (event,) = process.claim(key=key).events
        assert (event.source, event.origin, event.key) == ("orders", "3/14", "key")
        assert (event.headers, event.body, event.state, event.attempts) == (headers, body, "RETRY", 2)


def test_calls_that_need_several_statements_leave_no_event_out(connection: Connection, process: Process) -> None:
    events = [new_event(f"e-{key}", key=key) for key in range(ROWS_PER_STATEMENT + 2)]
    event_ids = [event.event_id for event in events]
    erase(connection, event_ids[0], event_ids[-1])
    assert sorted(parking.find_erased(connection, event_ids)) == [event_ids[0], event_ids[-1]]

    assert process.park_and_claim(*events) == set(event_ids[1:-1])
    assert process.read_holds() == {event.key_hash: (event.event_id, "claimed") for event in events[1:-1]}
    assert not process.park(event_ids).stored

    parking.delete_events(connection, "stock", event_ids)
    parking.advance_holds(connection, "stock", [event.key_hash for event in events])
    assert process.read_holds() == {}


def test_only_the_consumers_own_holds_and_events_are_found(connection: Connection, process: Process) -> None:
    process.park("a", RETRY)
    process.park("b", DEAD)
    process.park("c")

    assert find_holds(connection, "stock", [KEY, OTHER_KEY, THIRD_KEY]) == {KEY}
    assert find_holds(connection, "stock", [OTHER_KEY]) == set()
    assert read_usage(connection, "stock") == (3, 3 * 102)
    assert count_retries(connection, "stock") == 1
