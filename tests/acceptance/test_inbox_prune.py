"""`pillarbox prune --part inbox` removes old inbox records."""

from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.inbox.sql.records import insert_records
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.ops.sql.audit import read_inbox_entries
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop


def insert_old_records(shop: Shop, count: int) -> None:
    engine = create_own_engine(shop.database)
    with engine.begin() as connection:
        insert_records(connection, "stock", [f"e-{number}" for number in range(count)])
    engine.dispose()
    shop.execute("UPDATE pillarbox_inbox_event SET applied_at = '2020-01-01 00:00:00.000'")


def test_a_dry_run_counts_and_prune_removes(shop: Shop, inline: Inline) -> None:
    insert_old_records(shop, 30)
    assert (
        "30 inbox records and 0 effects would be removed"
        in inline.run("prune", "--part", "inbox", "--dry-run", env=shop.env).out
    )
    assert shop.rows("SELECT COUNT(*) FROM pillarbox_inbox_event") == [(30,)]
    result = inline.run("prune", "--part", "inbox", "--batch", "20", "--rate", "10000/s", "--json", env=shop.env)
    assert (result.code, result.json["removed"], result.json["consumers"], result.json["finished"]) == (
        0,
        30,
        {"stock": 30},
        True,
    )
    assert "0 inbox records and 0 effects removed" in inline.run("prune", "--part", "inbox", env=shop.env).out


def test_the_configured_rate_applies_to_the_inbox(shop: Shop, inline: Inline) -> None:
    insert_old_records(shop, 30)
    env = shop.env | {"PILLARBOX_RETENTION__RATE": "20"}

    result = inline.run("prune", "--part", "inbox", "--batch", "10", "--json", env=env)

    assert result.json["removed"] == 30
    assert result.json["seconds"] >= 1.0  # two pauses between three batches; a slow machine only adds to that


def test_keep_is_rejected_if_it_is_invalid_or_shorter_than_the_redelivery_window(shop: Shop, inline: Inline) -> None:
    result = inline.run("prune", "--part", "inbox", "--keep", "21d", env=shop.env)
    assert result.code == 3
    assert "may be delivered again for 21 days" in result.err
    assert inline.run("prune", "--part", "inbox", "--keep", "15d", "--force", env=shop.env).code == 0
    assert inline.run("prune", "--part", "inbox", "--keep", "soon", env=shop.env).code == 2


def test_prune_refuses_if_it_cannot_check_a_broker_that_keeps_messages(shop: Shop, inline: Inline) -> None:
    insert_old_records(shop, 1)
    engine = create_own_engine(shop.database)
    with engine.begin() as connection:
        heartbeats.write(connection, "stock", "host-1", heartbeats.Report(broker="kafka", sources=["orders"]))
    engine.dispose()
    for env in ({"PILLARBOX_DATABASE": shop.database}, shop.env):  # no broker, and another kind of broker
        result = inline.run("prune", "--part", "inbox", env=env)
        assert (result.code, "--broker" in result.err) == (3, True)
    assert inline.run("prune", "--part", "inbox", "--force", "--json", env=shop.env).json["removed"] == 1


def test_an_inbox_that_nobody_prunes_is_reported_and_each_prune_is_audited(shop: Shop, inline: Inline) -> None:
    insert_old_records(shop, 3)
    assert "Inbox records are not being pruned" in inline.run("status", env=shop.env).out
    for keep in ("5000d", "30d"):
        inline.run("prune", "--part", "inbox", "--keep", keep, "--by", "cron", env=shop.env)
        assert "not being pruned" not in inline.run("status", env=shop.env).out
    engine = create_own_engine(shop.database)
    entries = Transactions(engine).read(read_inbox_entries)
    engine.dispose()
    assert [(entry.action, entry.by, entry.count) for entry in entries] == [("prune", "cron", 3), ("prune", "cron", 0)]


def test_missing_inbox_table_is_reported(shop: Shop, inline: Inline) -> None:
    shop.execute("DROP TABLE pillarbox_inbox_event")
    result = inline.run("prune", "--part", "inbox", env=shop.env)
    assert "PB-006" in result.err


def test_business_keys_are_deleted_only_on_request_and_are_not_reported(shop: Shop, inline: Inline) -> None:
    shop.execute("INSERT INTO pillarbox_inbox_event VALUES ('stock', '\x1finvoice-17', '2020-01-01 00:00:00.000')")
    assert "not being pruned" not in inline.run("status", env=shop.env).out
    command = ("prune", "--part", "inbox", "--json")
    assert inline.run(*command, "--force", env=shop.env).json["removed"] == 0
    assert inline.run(*command, "--business-keys", env=shop.env).json["removed"] == 1
