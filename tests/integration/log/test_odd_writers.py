"""Writers that serve several outboxes, write an event twice, or write nonsense."""

import uuid
from datetime import UTC, datetime

import pytest

from pillarbox import Event, Outbox
from pillarbox.event.message import Message
from pillarbox.store.insert.alone import PREFIX, body_of
from pillarbox.store.insert.rows import row_of
from pillarbox.store.log.switching import use_log
from pillarbox.store.tables import modes
from tests.integration.log.world import World, until, world_at
from tests.servers import fresh_database

ROW = row_of(Message("e", "t", 1, None, None, "k", datetime(2026, 1, 1, tzinfo=UTC), None, "ct", b"9", "orders", None))
WRONG = {"headers": 5, "key": "\0", "event_type": "t" * 256, "schema_version": 2**31, "destination": None}
NO_EVENTS = [
    b"nonsense",
    (2**63).to_bytes(8) + body_of(ROW),
    *(
        (99).to_bytes(8) + body_of(row)
        for row in (
            *(ROW._replace(message=ROW.message._replace(**{name: value})) for name, value in WRONG.items()),
            ROW._replace(message=ROW.message._replace(headers="[]")),
            ROW._replace(more_destinations="{"),
            ROW._replace(key_hash=2**64),
        )
    ),
]


def test_a_tenant_that_polls_gets_ready_rows_whatever_the_source_of_another(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(modes, "TRUSTED_FOR", 600.0)
    with world_at(postgres_url, log=False) as world:
        world.sql("CREATE SCHEMA acme")
        with world_at(f"{postgres_url}?options=-csearch_path%3Dacme", log=False) as acme:
            for table in (True, False):
                use_log(world.engine, table=table)
                world.outbox = Outbox()
                world.add()
                with world.app.begin() as connection:
                    for schema, count in (("acme", 1), ("public", 1), ("acme", 2)):
                        connection.exec_driver_sql(f"SET LOCAL search_path = {schema}")
                        world.add(count, on=connection)

            assert world.count("outbox_ready") == 0
            assert (world.drain(), acme.drain()) == ([1, 3, 6, 8], [2, 4, 5, 7, 9, 10])


def test_tenants_that_are_chosen_with_use_each_have_their_own_source(
    mysql_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(modes, "TRUSTED_FOR", 600.0)
    with world_at(mysql_url) as world, fresh_database(mysql_url) as url, world_at(url, log=False) as acme:
        world.outbox = Outbox(bind=world.app)
        for tenants in ([world], [acme], [acme, world, acme, world]):
            with world.app.begin() as connection:
                for tenant in tenants:
                    connection.exec_driver_sql(f"USE `{tenant.app.url.database}`")
                    world.add(on=connection)

        assert world.count("outbox_ready") == 0
        assert (world.drain(), acme.drain()) == ([1, 4, 6], [2, 3, 5])


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_a_row_that_is_copied_back_while_it_waits_does_not_pin_the_position(world: World) -> None:
    world.broker.down = True
    world.add()
    with world.relay().started() as relay:
        until(lambda: world.broker.calls)
        with world.app.begin() as connection:
            connection.exec_driver_sql(
                "WITH e AS (DELETE FROM outbox_event RETURNING *) INSERT INTO outbox_event SELECT * FROM e"
            )
        world.add()
        until(lambda: len(relay._store._log.buffer) == 2)

        world.broker.down = False

        until(lambda: world.sql("SELECT seen_id FROM outbox_log") == [(2,)])
    assert world.arrived == [1, 2]


def test_without_a_table_an_event_id_that_comes_twice_leaves_nothing_dead(
    postgres_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    event = Event(b"1", type="t", content_type="text/plain", key="k", id=uuid.uuid4())
    with world_at(postgres_url, log=False) as world:
        use_log(world.engine, table=False)
        for _ in range(2):
            with world.app.begin() as connection:
                world.outbox.add(connection, event, ["orders", "audit"])

        assert (world.drain(), world.states()) == ([1, 1], {"SENT": 2})
        assert f"{event.id} is in the table already" in caplog.text


def test_without_a_table_a_message_that_is_no_event_costs_none_behind_it(
    postgres_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    with world_at(postgres_url, log=False) as world:
        use_log(world.engine, table=False)
        for body in NO_EVENTS:
            world.sql(f"SELECT pg_logical_emit_message(true, {PREFIX}, decode('{body.hex()}', 'hex'))")
        world.add(2)

        assert world.drain() == [1, 2]
        assert caplog.text.count("is no event, and is passed over") == len(NO_EVENTS)


def test_an_unsent_event_whose_row_was_deleted_is_named(world: World, caplog: pytest.LogCaptureFixture) -> None:
    world.add(4)
    world.sql("DELETE FROM outbox_event WHERE id IN (2, 3)")

    assert world.drain() == [1, 4]
    assert "2 events of rows 2 to 3" in caplog.text
