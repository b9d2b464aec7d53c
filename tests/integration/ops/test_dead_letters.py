"""Dead letters on every database: found, counted, shown, and sent again."""

import threading

import pytest
from sqlalchemy import event as sqlalchemy_event

from pillarbox.errors import ConfigError, DeadLetterNotFoundError
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox.ops.dead_letters import get_dead_letter, list_dead_letters, take_snapshot
from pillarbox.ops.sql.dead_letters import RelayDeadLetterFilter
from pillarbox.ops.sql.facts import count_deliveries
from pillarbox.ops.sql.repair import discard, replay
from pillarbox.relay.store import Delivery, Settlement
from pillarbox.retention.policy import RetentionPeriods
from pillarbox.retention.pruner import Pruner, PruneSettings, run
from pillarbox_lab.conformance.store_harness import event, hold_on, park
from tests.sql_outbox import SqlOutbox


def give_up(outbox: SqlOutbox, messages: list[Message], more: list[Destination] | None = None) -> None:
    """Commit events, and let a relay give them up."""
    outbox.add(messages, more or [])
    relay = outbox.relay()
    relay.settle(parked=[park(one, "DEAD", error=f"refused: {one.message.event_id}") for one in relay.read()])
    relay.leave()


def sent_again(outbox: SqlOutbox) -> list[Delivery]:
    """What a relay finds when it has looked for what is due."""
    relay = outbox.relay()
    relay.store.move_due(relay.leases, 1_000)
    found = relay.read()
    relay.leave()
    return found


def test_the_overview_counts_each_state_and_dates_the_oldest_unconfirmed(outbox: SqlOutbox) -> None:
    with outbox.engine.begin() as connection:
        assert count_deliveries(connection) == ({"PENDING": 0, "PROCESSING": 0, "RETRY": 0, "DEAD": 0, "SENT": 0}, None)
    outbox.add([event(key="one") for _ in range(10)])
    outbox.schedule(event(), 60.0)
    relay = outbox.relay()
    one, two, three, *rest = relay.read()
    relay.settle(sent=[one], parked=[park(two, "RETRY", 60.0), park(three, "DEAD")])
    relay.store.settle(Settlement(relay.progress([one.key.partition_no], in_flight_max_id=rest[2].key.id)))
    counts = {"PENDING": 4, "PROCESSING": 3, "RETRY": 1, "DEAD": 1, "SENT": 1, "SCHEDULED": 1}
    with outbox.engine.begin() as connection:
        found = count_deliveries(connection)
        shown = connection.exec_driver_sql("SELECT status, COUNT(*) FROM outbox_status GROUP BY status").all()
    assert found.counts == dict(map(tuple, shown)) == counts
    outbox.pass_time(61)
    with outbox.engine.begin() as connection:
        assert count_deliveries(connection).counts == counts | {"PENDING": 7, "PROCESSING": 0}, "its owner is gone"
    assert found.oldest_age is not None
    assert 0 <= found.oldest_age < 60


def test_a_dead_letter_does_not_make_the_backlog_old(outbox: SqlOutbox) -> None:
    give_up(outbox, [event()])
    with outbox.engine.begin() as connection:
        assert count_deliveries(connection).oldest_age is None


def test_dead_letters_are_listed_page_by_page_in_order(outbox: SqlOutbox) -> None:
    messages = [event(key=str(n)) for n in range(7)]
    give_up(outbox, messages)
    with outbox.engine.begin() as connection:
        first = list_dead_letters(connection, 3)
        second = list_dead_letters(connection, 3, first[-1].event_id)
        third = list_dead_letters(connection, 3, second[-1].event_id)
        assert list_dead_letters(connection, 3, third[-1].event_id) == []
    listed = [*first, *second, *third]
    assert [one.event_id for one in listed] == [one.event_id for one in messages]
    assert {(one.event_type, one.destination, one.destination_no, one.attempts, one.replays) for one in listed} == {
        ("thing.happened", "things", 0, 1, 0)
    }
    assert listed[0].error == f"refused: {messages[0].event_id}"
    assert listed[0].error_at.utcoffset() is not None


def test_a_page_does_not_tear_one_event_apart(outbox: SqlOutbox) -> None:
    messages = [event(key=str(n)) for n in range(2)]
    give_up(outbox, messages, [Destination("audit"), Destination("mail", "k")])
    with outbox.engine.begin() as connection:
        page = list_dead_letters(connection, 1)
        rest = list_dead_letters(connection, 10, page[-1].event_id)
    assert [(one.event_id, one.destination) for one in page] == [
        (messages[0].event_id, name) for name in ("things", "audit", "mail")
    ]
    assert len(rest) == 3


def test_work_without_its_event_is_listed_and_never_replayed(outbox: SqlOutbox) -> None:
    lost, kept = event(), event()
    give_up(outbox, [lost, kept])
    with outbox.engine.begin() as connection:
        number = connection.exec_driver_sql(f"SELECT id FROM outbox_event WHERE event_id = '{lost.event_id}'").scalar()
    outbox.lose_event(number)
    with outbox.engine.begin() as connection:
        assert [one.event_id for one in list_dead_letters(connection)] == [f"row:{number}", kept.event_id]
        assert [one.event_id for one in list_dead_letters(connection, 5, f"row:{number}")] == [kept.event_id]
        assert replay(connection, RelayDeadLetterFilter(), by="me", reason="") == 1


def test_what_is_left_of_a_deleted_event_lets_its_key_go_on_when_buried_and_is_pruned(outbox: SqlOutbox) -> None:
    first, second, last = outbox.add([event(key="k"), event(key="k"), event()])
    relay = outbox.relay()
    there = {one.key.id: one for one in relay.read()}
    head, behind = there[first], there[second]
    relay.settle(parked=[park(head, "DEAD"), park(behind, "HELD")], holds=[hold_on(head, "dead")])
    relay.leave()
    outbox.lose_event(first)
    with outbox.engine.begin() as connection:
        assert discard(connection, [f"row:{first}"], by="me", reason="deleted by hand") == 1
    assert outbox.rows("SELECT mode FROM outbox_hold") == [("drain",)]
    outbox.run("DELETE FROM outbox_hold")
    run(Pruner(outbox.engine, PruneSettings(RetentionPeriods(sent=0, dead=0))))
    assert outbox.states() == {(second, 0): "HELD", (last, 0): "PENDING"}
    assert outbox.rows("SELECT COUNT(*) FROM outbox_replay") == [(0,)]


def test_an_event_whose_work_was_deleted_goes_again_to_every_destination(outbox: SqlOutbox) -> None:
    one = event(key="k")
    (number,) = outbox.add([one], [Destination("audit", "a")])
    outbox.run("DELETE FROM outbox_ready")
    with outbox.engine.begin() as connection:
        assert replay(connection, [one.event_id], by="me", reason="") == 2
        assert replay(connection, [one.event_id], by="me", reason="") == 0
    assert {(one.key.id, one.message.destination) for one in sent_again(outbox)} == {
        (number, "things"),
        (number, "audit"),
    }


def test_one_dead_letter_is_shown_with_its_message_and_history(outbox: SqlOutbox) -> None:
    message = event(payload=b"\0\xff", headers='{"a":"b"}')
    give_up(outbox, [message])
    with outbox.engine.begin() as connection:
        replay(connection, [message.event_id], by="ann", reason="broker was full: ünï")
    relay = outbox.relay()
    relay.store.move_due(relay.leases, 10)
    relay.settle(parked=[park(one, "DEAD", error="again") for one in relay.read()])
    with outbox.engine.begin() as connection:
        found = get_dead_letter(connection, message.event_id)
    assert found.message == message
    assert [(one.error, one.replays, one.attempts) for one in found.letters] == [("again", 1, 1)]
    (record,) = found.replays
    assert (record.replayed_by, record.reason, record.attempts) == ("ann", "broker was full: ünï", 1)
    assert record.error == f"refused: {message.event_id}"
    assert record.replayed_at.utcoffset() is not None


def test_what_is_not_dead_is_not_found(outbox: SqlOutbox) -> None:
    message = event()
    outbox.add([message])
    with outbox.engine.begin() as connection:
        for unknown in (message.event_id, "nonsense"):
            with pytest.raises(DeadLetterNotFoundError):
                get_dead_letter(connection, unknown)
        with pytest.raises(DeadLetterNotFoundError):
            list_dead_letters(connection, 10, "nonsense")


def test_a_replayed_event_is_sent_again_under_its_id_with_attempts_from_zero(outbox: SqlOutbox) -> None:
    """C093: what was given up keeps everything that sending it needs."""
    messages = [event(key=str(n)) for n in range(3)]
    give_up(outbox, messages)
    with outbox.engine.begin() as connection:
        assert replay(connection, [messages[1].event_id, "unknown"], by="ann", reason="fixed") == 1
    assert [(one.message, one.attempts, one.claims) for one in sent_again(outbox)] == [(messages[1], 0, 0)]
    assert sorted(outbox.states().values()) == ["DEAD", "DEAD", "PENDING"]


def test_a_replay_by_type_takes_that_type_alone(outbox: SqlOutbox) -> None:
    """C071: filter, dry-run count, audit entry, attempts reset."""
    give_up(outbox, [event(key=str(n), event_type=f"type-{n % 3}") for n in range(60)])
    one_type = RelayDeadLetterFilter(event_type="type-1")
    with outbox.engine.begin() as connection:
        assert len(take_snapshot(connection, one_type)) == 20
        assert replay(connection, one_type, by="ann", reason="", limit=15) == 15
        assert replay(connection, one_type, by="ann", reason="", limit=15) == 5
        assert replay(connection, one_type, by="ann", reason="", limit=15) == 0
        assert len(take_snapshot(connection, RelayDeadLetterFilter())) == 40
        audit = connection.exec_driver_sql("SELECT replayed_by, attempts FROM outbox_replay").all()
    assert [tuple(row) for row in audit] == [("ann", 1)] * 20
    assert {one.message.event_type for one in sent_again(outbox)} == {"type-1"}


def test_a_replay_by_destination_takes_further_destinations_too(outbox: SqlOutbox) -> None:
    give_up(
        outbox, [event(key=str(n), destination="orders") for n in range(3)], [Destination('au"dit_1'), Destination("x")]
    )
    give_up(outbox, [event(destination='au"dit_1')], [Destination("orders2")])
    with outbox.engine.begin() as connection:
        assert len(take_snapshot(connection, RelayDeadLetterFilter(destination='au"dit_1'))) == 4
        assert len(take_snapshot(connection, RelayDeadLetterFilter(destination="orders"))) == 3
        assert len(take_snapshot(connection, RelayDeadLetterFilter(destination="order_"))) == 0
        assert replay(connection, RelayDeadLetterFilter(destination='au"dit_1'), by="ann", reason="") == 4
    assert {one.message.destination for one in sent_again(outbox)} == {'au"dit_1'}


def test_a_replay_that_is_rolled_back_changes_nothing(outbox: SqlOutbox) -> None:
    message = event()
    give_up(outbox, [message])
    with outbox.engine.connect() as connection:
        assert replay(connection, [message.event_id], by="ann", reason="") == 1
        connection.rollback()
        assert connection.exec_driver_sql("SELECT COUNT(*) FROM outbox_replay").scalar() == 0
    assert list(outbox.states().values()) == ["DEAD"]


def test_an_event_in_flight_is_passed_over(outbox: SqlOutbox) -> None:
    """C029: a replay excludes what is being sent."""
    message = event()
    outbox.add([message])
    assert len(outbox.relay().read()) == 1
    with outbox.engine.begin() as connection:
        assert replay(connection, [message.event_id], by="ann", reason="") == 0
        assert replay(connection, RelayDeadLetterFilter(), by="ann", reason="") == 0


def test_two_replays_at_once_move_each_letter_once(outbox: SqlOutbox) -> None:
    """C025, C072: the second waits for the first and finds nothing left."""
    give_up(outbox, [event(key=str(n)) for n in range(50)])
    both_have_read = threading.Barrier(2, timeout=10)
    moved: list[int] = []

    def meet(conn: object, cursor: object, statement: str, *rest: object) -> None:
        if "outbox_parked" in statement and "FOR UPDATE" in statement:
            both_have_read.wait()

    def work() -> None:
        with outbox.engine.begin() as connection:
            moved.append(replay(connection, RelayDeadLetterFilter(), by="me", reason=""))

    if outbox.dialect != "sqlite":  # there, the second cannot even begin
        sqlalchemy_event.listen(outbox.engine, "before_cursor_execute", meet)
    threads = [threading.Thread(target=work) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    if outbox.dialect != "sqlite":
        sqlalchemy_event.remove(outbox.engine, "before_cursor_execute", meet)
    assert sorted(moved) == [0, 50]
    with outbox.engine.begin() as connection:
        assert connection.exec_driver_sql("SELECT COUNT(*) FROM outbox_replay").scalar() == 50


def test_a_replay_says_who_wanted_it(outbox: SqlOutbox) -> None:
    with outbox.engine.begin() as connection:
        for nobody in ("", "  ", "x" * 256):
            with pytest.raises(ConfigError):
                replay(connection, RelayDeadLetterFilter(), by=nobody, reason="")
