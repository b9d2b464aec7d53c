"""What holds with polling holds with the log."""

from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

from pillarbox import Event, relay_for
from pillarbox.brokers.publishing import Rejected
from pillarbox.cdc import buffer
from pillarbox.cdc.switching import use_log, use_polling
from pillarbox.db.transactions import Transactions
from pillarbox.errors import SourceMismatchError
from pillarbox.ops.prune_preview import preview
from pillarbox.ops.sql.dead_letters import RelayDeadLetterFilter
from pillarbox.ops.sql.repair import replay
from pillarbox.retention.policy import RetentionPeriods
from pillarbox.retention.pruner import Pruner, PruneSettings, run
from tests.integration.cdc.world import World, world_at
from tests.nats_server import Streams
from tests.servers import DATABASES
from tests.waiting import wait_until


def refuse(world: World, number: int) -> None:
    world.broker.answer = lambda one: Rejected("too ugly", permanent=True) if int(one.payload) == number else None


def replay_all(world: World) -> None:
    world.broker.answer = None
    with world.engine.begin() as connection:
        replay(connection, RelayDeadLetterFilter(), by="test", reason="mended")


@pytest.mark.parametrize("database_name", DATABASES, indirect=True)
def test_the_event_is_written_alone_and_sent_once_if_it_is_committed(world: World) -> None:
    world.add(1)
    with world.app.connect() as connection:
        world.add(1, on=connection)
        connection.rollback()
    world.add(3)
    assert (world.count("outbox_ready"), world.states()) == (0, {"PENDING": 4})

    assert world.drain(source="log") == [1, 3, 4, 5]
    world.add(1)

    assert world.drain() == [1, 3, 4, 5, 6]
    assert (world.count("outbox_receipt"), world.states()) == (0, {"SENT": 5})


def test_a_refused_event_holds_its_key_and_no_other_until_it_is_replayed(world: World) -> None:
    world.add(3, "a")
    world.add(2, "b")
    refuse(world, 2)
    world.drain()
    world.add(1, "a")
    assert sorted(world.drain()) == [1, 4, 5]
    assert world.states() == {"SENT": 3, "DEAD": 1, "HELD": 2}
    assert world.sql("SELECT last_error FROM outbox_status WHERE status = 'DEAD'") == [("permanent: too ugly",)]

    world.add(1, "a")
    replay_all(world)

    assert world.drain()[3:] == [2, 3, 6, 7]


def test_later_delivery_and_several_destinations_work_as_before(world: World) -> None:
    world.add(available_at=datetime.now(UTC) + timedelta(days=1))
    world.add()
    world.add(to=["orders", "audit"])
    world.add()
    assert world.drain() == [2, 3, 3, 4]

    world.sql("UPDATE outbox_parked SET due_at = error_at")

    assert world.drain()[4:] == [1]
    assert world.states() == {"SENT": 5}


def test_one_relay_reads_while_the_other_stands_by_and_then_takes_over(world: World) -> None:
    first, second = world.relay(), world.relay()
    with first.started():
        wait_until(lambda: first.stats.partitions == 16)
        with second.started():
            world.add(2)
            wait_until(lambda: first.stats.sent == 2 and second.health().ready)
            first.stop()
            wait_until(lambda: second.stats.partitions == 16)
            world.add(1)
            wait_until(lambda: second.stats.sent == 1)
    assert world.arrived == [1, 2, 3]


def test_while_the_broker_is_away_the_log_waits_and_the_position_stays(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buffer, "MAX_BUFFERED_EVENTS", 10)
    monkeypatch.setattr(buffer, "MAX_PREFETCHED_EVENTS", 10)
    world.broker.down = True
    with world.relay().started() as relay:
        for key in "abcdefgh":
            calls = world.broker.calls
            world.add(1_000, key)
            wait_until(lambda calls=calls: world.broker.calls > calls)
        assert len(relay._store._log_store._reader.buffer) < 8_000
    assert world.sql("SELECT seen_id FROM outbox_log") == [(0,)]

    world.broker.down = False

    assert len(world.drain()) == 8_000
    world.check_all_arrived_in_order()


def test_an_event_of_16_mib_arrives_whole(world: World) -> None:
    payload = b"0123456789abcdef" * (1 << 20)
    with world.app.begin() as connection:
        world.outbox.add(connection, Event(payload, type="t", content_type="text/plain", key="k"), "orders")
    world.add()

    world.relay().run(until_empty=True)

    assert [one.payload for one in world.broker.arrived] == [payload, b"1"]


def test_pruning_takes_what_was_sent_and_nothing_that_waits_in_the_log(world: World) -> None:
    with world.app.begin() as late:
        world.add(1, "late", on=late)
        world.add(3)
        world.drain()
    world.add(2)
    assert preview(Transactions(world.engine), RetentionPeriods(sent=0), batch=10).events == 3

    run(Pruner(world.engine, PruneSettings(RetentionPeriods(sent=0), archive="table")), pause=lambda _: None)

    assert (world.states(), world.count("outbox_archive"), world.count("outbox_range")) == ({"PENDING": 3}, 3, 0)
    assert sorted(world.drain(keep_sent=False)) == [1, 2, 3, 4, 5, 6]
    assert world.count("outbox_event") == 1


def test_erasing_the_last_event_of_a_range_leaves_the_others_sent(world: World) -> None:
    world.add(3)
    world.drain()

    world.sql("DELETE FROM outbox_event WHERE id = 3")

    assert (world.states(), world.drain()) == ({"SENT": 2}, [1, 2, 3])
    use_polling(world.engine)
    assert world.states() == {"SENT": 2}


def test_two_outboxes_of_one_database_each_have_their_own_source(world: World) -> None:
    with world_at(world.url, prefix="shop_", log=False) as shop:
        with pytest.raises(SourceMismatchError, match="init --source log"):
            shop.drain(source="log")
        with pytest.raises(SourceMismatchError, match="init --source polling"):
            world.drain(source="polling")
        use_log(shop.engine)
        shop.add(2)
        world.add(1)

        assert (shop.drain(), world.drain()) == ([1, 2], [1])
        assert shop.count("outbox_receipt") == 0


def test_the_other_drivers_will_do(world: World, mysqldb: object) -> None:
    world.add(2)
    url = world.url.replace("+psycopg", "+psycopg2").replace("+pymysql", "+mysqldb")

    relay_for(url, world.broker).run(until_empty=True)

    assert world.arrived == [1, 2]


def test_nats_gets_them_in_order(world: World, nats_url: str) -> None:
    """Kafka has them in tests/integration/cdc, RabbitMQ in the lab and the soak."""
    with closing(Streams(nats_url)) as streams:
        world.add(50, to=(name := streams.make()))

        relay_for(world.url, nats_url).run(until_empty=True)

        assert [int(one.body) for one in streams.messages(name)] == [*range(1, 51)]
    assert (world.states(), world.count("outbox_receipt")) == ({"SENT": 50}, 0)
