"""A relay needs no privileges on the statistics tables."""

from sqlalchemy import make_url

from services.waiting import wait_until
from tests.support.relay.outbox_harness import open_outbox_harness


def test_relay_with_minimal_privileges_survives_a_reconnect(postgres_url: str) -> None:
    url = make_url(postgres_url)
    user = f"relay_{url.database}"
    tables = (
        "pillarbox_meta, pillarbox_event, pillarbox_ready, pillarbox_parked, pillarbox_partition,"
        " pillarbox_hold, pillarbox_relay, pillarbox_revision"
    )
    with open_outbox_harness(postgres_url) as harness:
        harness.sql(f"CREATE ROLE {user} LOGIN", f"GRANT ALL ON {tables}, pillarbox_receipt, pillarbox_state TO {user}")
        harness.url = str(url.set(username=user))
        with harness.relay().running() as relay:
            harness.add()
            wait_until(lambda: relay.stats.sent == 1)

            harness.sql(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{user}'")
            harness.add()

            wait_until(lambda: 2 in harness.arrived)
