"""Outboxes with different table prefixes share a database and a relay process without affecting each other."""

import json
import signal
from pathlib import Path

import pytest

from pillarbox import Event, Outbox
from pillarbox.brokers.database.sql.topics import Topics
from pillarbox.db.connections.engines import create_own_engine
from tests.support.cli.endpoints import get
from tests.support.cli.processes import Cli, Inline
from tests.support.cli.several_outboxes import by_outbox, configure_relay, sent, write_settings
from tests.support.cli.shop import Shop
from tests.support.databases.revisions import CURRENT

pytestmark = pytest.mark.matrix("each_case")

KEYS = 4
on_each_database = pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql"], indirect=True)


def create_shops(url: str, folder: Path, *names: str) -> list[Shop]:
    return [Shop.create(url, f"database+sqlite:///{folder / name}.log", f"{name}_") for name in names or ("one", "two")]


def add_events(shop: Shop, numbers: range) -> None:
    engine = create_own_engine(shop.database)
    outbox = Outbox(bind=engine, table_prefix=shop.table_prefix)
    with engine.begin() as connection:
        for n in numbers:
            outbox.add(connection, Event({"n": n}, type="order.created", key=str(n % KEYS)), to="orders")
    engine.dispose()


def arrived(shop: Shop) -> dict[int, list[int]]:
    """Return the event numbers that reached the broker, by key and in the broker's order."""
    by_key: dict[int, list[int]] = {}
    with Topics(shop.broker) as topics:
        for record in topics.records("orders"):
            n = json.loads(record.body)["n"]
            by_key.setdefault(n % KEYS, []).append(n)
    return by_key


def in_order(*ranges: range) -> dict[int, list[int]]:
    return {key: [n for numbers in ranges for n in numbers if n % KEYS == key] for key in range(KEYS)}


@pytest.mark.long
@on_each_database
def test_outbox_with_a_missing_table_does_not_affect_the_other_and_resumes_in_order(
    cli: Cli, tmp_path: Path, database_url: str
) -> None:
    one, two = create_shops(database_url, tmp_path)
    add_events(two, range(20))
    two.execute("ALTER TABLE pillarbox_ready RENAME TO two_renamed")
    with cli.started(*configure_relay(cli, one=one, two=two), "--json") as relay:
        add_events(one, range(40))
        relay.until(lambda: sent(one) == 40)
        relay.wait_for("the relay waits for the database")
        add_events(one, range(40, 60))
        relay.until(lambda: sent(one) == 60)
        assert (get(relay, "/ready")[0], sent(two)) == (503, 0)
        two.execute("ALTER TABLE two_renamed RENAME TO pillarbox_two_ready")
        add_events(two, range(20, 30))
        relay.until(lambda: sent(two) == 30)
        relay.until(lambda: by_outbox(relay, "pillarbox_relay_sent_total") == {"one": 60, "two": 30})
        relay.process.send_signal(signal.SIGTERM)
        result = relay.ended()
    names = [report["relay"].rpartition(".")[2] for report in result.json["relays"]]
    assert (result.code, names, result.json["sent"]) == (0, ["one", "two"], 90)
    assert (arrived(one), arrived(two)) == (in_order(range(60)), in_order(range(30)))


@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql"], indirect=True)
@pytest.mark.long
def test_outbox_with_an_unavailable_broker_does_not_affect_the_other(
    cli: Cli, tmp_path: Path, database_url: str
) -> None:
    one, two = create_shops(database_url, tmp_path)
    unreachable = Shop(two.database, "amqp://127.0.0.1:1", two.table_prefix)
    with cli.started(*configure_relay(cli, one=one, two=unreachable)) as relay:
        add_events(two, range(5))
        add_events(one, range(20))
        relay.until(lambda: sent(one) == 20)
        relay.until(lambda: by_outbox(relay, "pillarbox_relay_broker_reachable") == {"one": 1, "two": 0})
        assert sent(two) == 0
    assert sorted(n for numbers in arrived(one).values() for n in numbers) == list(range(20))


@pytest.mark.long
def test_two_outboxes_with_the_same_tables_are_rejected(cli: Cli, tmp_path: Path) -> None:
    (one,) = create_shops(f"sqlite:///{tmp_path / 'both.db'}", tmp_path, "one")
    result = cli.run(*configure_relay(cli, one=one, two=Shop(one.database, "database", one.table_prefix)))
    assert result.code == 3
    result.assert_stderr("PB-001", "one and two use the same tables", "table_prefix")


def test_invalid_prefix_is_rejected_at_startup(inline: Inline, shop: Shop) -> None:
    for command in (("relay",), ("status",), ("init",), ("init", "--sql")):
        result = inline.run(*command, "--table-prefix", "Shop-", env=shop.env)
        assert result.code == 3, command
        result.assert_stderr("PB-033", "'Shop-'")


def test_each_command_uses_the_selected_outbox(inline: Inline, tmp_path: Path) -> None:
    shops = create_shops(f"sqlite:///{tmp_path / 'both.db'}", tmp_path)
    write_settings(inline.folder, one=shops[0], two=shops[1])
    add_events(shops[1], range(3))

    def run(*arguments: str) -> dict[str, object]:
        result = inline.run(*arguments, "--json", "--outbox", "two")
        assert result.code == 0, result.err
        return result.json  # type: ignore[no-any-return]

    assert inline.run("status", "--json", "--outbox", "two").json["waiting"] == 3
    assert run("init", "--part", "outbox")["done"][0] == f"The outbox is up to date (revision {CURRENT})."
    assert "pillarbox_two_event" in str(run("init", "--sql")["sql"])
    shops[1].dead_letter_all()
    ids = [letter["event_id"] for letter in run("failures", "list")["failures"]]  # type: ignore[attr-defined]
    assert len(ids) == 3
    assert run("failures", "show", ids[0])
    assert run("failures", "discard", ids[0], "--reason", "none")["discarded"] == 1
    assert run("failures", "replay", ids[1])["replayed"] == 1
    assert run("failures", "list", "--key", "k")["failures"] == []
    assert run("relay", "--until-empty")["sent"] == 1
    assert run("prune", "--keep", "0s")["removed"] == 1
    assert inline.run("status", "--json", "--outbox", "one").json["relay"]["counts"]["SENT"] == 0
    for missing in (("failures", "release", "k"), ("failures", "discard", "k", "--reason", "none")):
        assert inline.run(*missing, "--outbox", "two").code == 1


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (("ack", "late", "--reason", "test"), 3, "Choose one with --outbox: one, two"),
        (
            ("failures", "list", "--outbox", "three"),
            3,
            "no outbox 'three' in the settings. fix: Choose one with --outbox:",
        ),
        (("relay", "--outbox", "three"), 3, "Choose one with --outbox: one, two"),
        (("prune", "--outbox", "one", "--database", "sqlite:///x.db"), 2, "cannot be used with --database or --table"),
        (("relay", "--outbox", "one", "--table-prefix", "x_"), 2, "cannot be used with --database or --table"),
    ],
)
def test_missing_unknown_or_conflicting_outbox_option_is_rejected(
    inline: Inline, tmp_path: Path, arguments: tuple[str, ...], code: int, message: str
) -> None:
    url = f"sqlite:///{tmp_path / 'both.db'}"
    write_settings(inline.folder, two=Shop(url, "database", "b_"), one=Shop(url, "database", "a_"))
    result = inline.run(*arguments)
    assert result.code == code, result.err
    assert message in " ".join(result.err.replace("│", " ").split())


def test_the_top_level_database_is_the_outbox_named_default(inline: Inline, shop: Shop) -> None:
    (one,) = create_shops(shop.database, inline.folder, "one")
    add_events(one, range(2))
    shop.add_events(1)
    write_settings(inline.folder, one=one)
    assert inline.run("status", "--json").json["waiting"] == 2
    outboxes = inline.run("status", "--json", env=shop.env).json["outboxes"]
    assert {entry["outbox"]: entry["result"]["waiting"] for entry in outboxes} == {"default": 1, "one": 2}
    assert inline.run("status", "--json", "--outbox", "default", env=shop.env).json["waiting"] == 1
    assert inline.run("status", "--json", "--outbox", "one", env=shop.env).json["waiting"] == 2
    named = ("--database", shop.database, "--table-prefix", "one_")
    assert inline.run("status", "--json", *named).json["waiting"] == 2
    (inline.folder / "pillarbox.toml").unlink()
    inline.run("status", "--outbox", "one").assert_stderr("no [outboxes] are configured")


def test_outbox_without_a_prefix_inherits_the_top_level_prefix(inline: Inline, shop: Shop) -> None:
    (one,) = create_shops(shop.database, inline.folder, "one")
    add_events(one, range(2))
    env = {
        "PILLARBOX_OUTBOXES__A__DATABASE": shop.database,
        "PILLARBOX_OUTBOXES__B__DATABASE": shop.database,
        "PILLARBOX_OUTBOXES__B__TABLE_PREFIX": "nowhere_",
        "PILLARBOX_TABLE_PREFIX": "one_",
    }
    assert inline.run("status", "--json", "--outbox", "a", env=env).json["waiting"] == 2
    result = inline.run("status", "--outbox", "b", env=env)
    assert result.code == 5
    result.assert_stderr("PB-006", "no table pillarbox_nowhere_meta", "init --table-prefix nowhere_")
    assert "Unknown" not in result.err
