"""Writers that serve several outboxes or modify the event table directly."""

import pytest

from pillarbox import Outbox
from pillarbox.cdc.switching import use_log
from pillarbox.db import modes
from tests.integration.cdc.harness import CdcHarness, open_cdc_harness
from tests.servers import fresh_database
from tests.waiting import wait_until


def test_polling_tenant_gets_ready_rows_while_another_tenant_uses_cdc(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(modes, "CACHE_SECONDS", 600.0)
    with open_cdc_harness(postgres_url, log=False) as harness:
        harness.sql("CREATE SCHEMA acme")
        with open_cdc_harness(f"{postgres_url}?options=-csearch_path%3Dacme", log=False) as acme:
            use_log(harness.engine)
            harness.outbox = Outbox()
            harness.add()
            with harness.app.begin() as connection:
                for schema, count in (("acme", 1), ("public", 1), ("acme", 2)):
                    connection.exec_driver_sql(f"SET LOCAL search_path = {schema}")
                    harness.add(count, on=connection)

            assert harness.count("outbox_ready") == 0
            assert (harness.drain(), acme.drain()) == ([1, 3], [2, 4, 5])


def test_tenants_selected_with_a_use_statement_each_have_their_own_source(
    mysql_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(modes, "CACHE_SECONDS", 600.0)
    with (
        open_cdc_harness(mysql_url) as harness,
        fresh_database(mysql_url) as url,
        open_cdc_harness(url, log=False) as acme,
    ):
        harness.outbox = Outbox(bind=harness.app)
        for tenants in ([harness], [acme], [acme, harness, acme, harness]):
            with harness.app.begin() as connection:
                for tenant in tenants:
                    connection.exec_driver_sql(f"USE `{tenant.app.url.database}`")
                    harness.add(on=connection)

        assert harness.count("outbox_ready") == 0
        assert (harness.drain(), acme.drain()) == ([1, 4, 6], [2, 3, 5])


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_reinserting_a_pending_row_does_not_block_the_log_position(harness: CdcHarness) -> None:
    harness.broker.down = True
    harness.add()
    with harness.relay().started() as relay:
        wait_until(lambda: harness.broker.calls)
        with harness.app.begin() as connection:
            connection.exec_driver_sql(
                "WITH e AS (DELETE FROM outbox_event RETURNING *) INSERT INTO outbox_event SELECT * FROM e"
            )
        harness.add()
        wait_until(lambda: len(relay._store._log_store._reader.buffer) == 2)

        harness.broker.down = False

        wait_until(lambda: harness.sql("SELECT seen_id FROM outbox_cdc") == [(2,)])
    assert harness.arrived == [1, 2]


def test_unpublished_event_whose_row_was_deleted_is_logged(
    harness: CdcHarness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.add(4)
    harness.sql("DELETE FROM outbox_event WHERE id IN (2, 3)")

    assert harness.drain() == [1, 4]
    assert "2 events of rows 2 to 3" in caplog.text
