"""Writers that serve several outboxes, write an event twice, or write nonsense."""

import uuid

import pytest

from pillarbox import Event, Outbox
from pillarbox.store.insert.alone import PREFIX
from pillarbox.store.log.switching import use_log
from pillarbox.store.tables import modes
from tests.integration.log.world import World, until, world_at
from tests.servers import fresh_database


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
        world.sql(f"SELECT pg_logical_emit_message(true, {PREFIX}, 'nonsense')")
        world.add(2)

        assert world.drain() == [1, 2]
        assert "is no event, and is passed over" in caplog.text
