"""`pillarbox prune --part inbox` as a user meets it."""

from pillarbox.db.engines import relay_engine
from pillarbox.inbox.deduplication_sql import insert_records
from tests.acceptance.processes import Inline
from tests.acceptance.shop import Shop


def marks(shop: Shop, count: int) -> None:
    engine = relay_engine(shop.database)
    with engine.begin() as connection:
        insert_records(connection, "stock", [f"e-{number}" for number in range(count)])
    engine.dispose()
    shop.execute("UPDATE inbox_event SET applied_at = '2020-01-01 00:00:00.000'")


def test_a_dry_run_counts_and_prune_removes(shop: Shop, inline: Inline) -> None:
    marks(shop, 30)
    assert (
        "30 inbox records and 0 effects would be removed"
        in inline.run("prune", "--part", "inbox", "--dry-run", env=shop.env).out
    )
    assert shop.rows("SELECT COUNT(*) FROM inbox_event") == [(30,)]
    done = inline.run("prune", "--part", "inbox", "--batch", "20", "--rate", "10000/s", "--json", env=shop.env)
    assert (done.code, done.json["removed"], done.json["consumers"], done.json["finished"]) == (
        0,
        30,
        {"stock": 30},
        True,
    )
    assert "0 inbox records and 0 effects removed" in inline.run("prune", "--part", "inbox", env=shop.env).out


def test_a_time_below_the_floor_and_one_that_is_none_are_refused(shop: Shop, inline: Inline) -> None:
    refused = inline.run("prune", "--part", "inbox", "--keep", "5d", env=shop.env)
    assert refused.code == 3
    assert "may deliver an event again for 7 days" in refused.err
    assert inline.run("prune", "--part", "inbox", "--keep", "5d", "--redelivery-window", "2d", env=shop.env).code == 0
    assert inline.run("prune", "--part", "inbox", "--keep", "soon", env=shop.env).code == 2


def test_a_database_without_inbox_is_told(shop: Shop, inline: Inline) -> None:
    shop.execute("DROP TABLE inbox_event")
    refused = inline.run("prune", "--part", "inbox", env=shop.env)
    assert "PB-006" in refused.err
