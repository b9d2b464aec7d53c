"""Writers that serve several outboxes, or change the event table by hand."""

import pytest

from pillarbox import Outbox
from pillarbox.cdc.switching import use_log
from pillarbox.db import modes
from tests.integration.cdc.world import World, world_at
from tests.servers import fresh_database
from tests.waiting import wait_until


def test_a_tenant_that_polls_gets_ready_rows_whatever_the_source_of_another(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(modes, "CACHE_SECONDS", 600.0)
    with world_at(postgres_url, log=False) as world:
        world.sql("CREATE SCHEMA acme")
        with world_at(f"{postgres_url}?options=-csearch_path%3Dacme", log=False) as acme:
            use_log(world.engine)
            world.outbox = Outbox()
            world.add()
            with world.app.begin() as connection:
                for schema, count in (("acme", 1), ("public", 1), ("acme", 2)):
                    connection.exec_driver_sql(f"SET LOCAL search_path = {schema}")
                    world.add(count, on=connection)

            assert world.count("outbox_ready") == 0
            assert (world.drain(), acme.drain()) == ([1, 3], [2, 4, 5])


def test_tenants_that_are_chosen_with_use_each_have_their_own_source(
    mysql_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(modes, "CACHE_SECONDS", 600.0)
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
        wait_until(lambda: world.broker.calls)
        with world.app.begin() as connection:
            connection.exec_driver_sql(
                "WITH e AS (DELETE FROM outbox_event RETURNING *) INSERT INTO outbox_event SELECT * FROM e"
            )
        world.add()
        wait_until(lambda: len(relay._store._log_store._reader.buffer) == 2)

        world.broker.down = False

        wait_until(lambda: world.sql("SELECT seen_id FROM outbox_log") == [(2,)])
    assert world.arrived == [1, 2]


def test_an_unsent_event_whose_row_was_deleted_is_named(world: World, caplog: pytest.LogCaptureFixture) -> None:
    world.add(4)
    world.sql("DELETE FROM outbox_event WHERE id IN (2, 3)")

    assert world.drain() == [1, 4]
    assert "2 events of rows 2 to 3" in caplog.text
