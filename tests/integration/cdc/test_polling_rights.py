"""A polling relay needs no privileges on the statistics tables or on the tables of the log reader."""

from sqlalchemy import make_url

from tests.integration.cdc.world import world_at
from tests.waiting import wait_until


def test_a_relay_with_rights_to_the_tables_of_sending_alone_outlives_a_reconnect(postgres_url: str) -> None:
    url = make_url(postgres_url)
    user = f"relay_{url.database}"
    tables = "outbox_meta, outbox_event, outbox_ready, outbox_parked, outbox_partition, outbox_hold, outbox_relay"
    with world_at(postgres_url, log=False) as world:
        world.sql(f"CREATE ROLE {user} LOGIN", f"GRANT ALL ON {tables}, outbox_receipt, outbox_incident TO {user}")
        world.url = str(url.set(username=user))
        with world.relay().started() as relay:
            world.add()
            wait_until(lambda: relay.stats.sent == 1)

            world.sql(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{user}'")
            world.add()

            wait_until(lambda: 2 in world.arrived)
