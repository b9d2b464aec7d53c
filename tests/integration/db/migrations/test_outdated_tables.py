"""Relays and consumers refuse tables that are older than their release, and `status` says how to migrate them."""

import shlex
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine

from pillarbox import Consumer, Event, Outbox, Received, install, relay_for
from pillarbox.db.migrations.scripts import PARTS, Part
from pillarbox.errors import BrokerError, SchemaMismatchError
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.databases.migrations import on_databases
from tests.support.databases.revisions import CURRENT, NEXT, add_next_revision, run_script

OUTDATED = f"has revision {CURRENT}, but this release needs revision {NEXT}"
Upgrade = Callable[[], None]


@pytest.fixture
def upgrade_code(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Upgrade:
    return partial(add_next_revision, monkeypatch, tmp_path)


def add_event(url: str) -> None:
    with create_engine(url, poolclass=NullPool).begin() as connection:
        Outbox().add(connection, Event({}, type="order.placed"), to="orders")


def create_consumer(url: str, broker: str = "database") -> Consumer:
    consumer = Consumer("stock", database=url, broker=broker, sources=["orders"])

    @consumer.on("order.placed")
    def reserve(event: Received) -> None:
        pass

    return consumer


@pytest.mark.matrix("once")
@on_databases("sqlite", "postgres", "mysql")
def test_add_works_on_older_tables_while_relays_and_consumers_wait_for_the_migration(
    database_url: str, upgrade_code: Upgrade, caplog: pytest.LogCaptureFixture
) -> None:
    install(database_url)
    upgrade_code()
    add_event(database_url)
    consumer = create_consumer(database_url)
    with pytest.raises(SchemaMismatchError, match=f"The inbox .* {OUTDATED}"), consumer.start(60):
        pass

    with relay_for(database_url, "database").running() as relay, consumer.start(0):
        wait_until(lambda: all(f"pillarbox init --part {part}" in caplog.text for part in PARTS))
        assert relay.stats.sent == 0
        assert not consumer.health().ready
        install(database_url)
        wait_until(lambda: consumer.stats.applied == 1)


def test_the_previous_release_works_on_newer_tables(
    sqlite_url: str, upgrade_code: Upgrade, monkeypatch: pytest.MonkeyPatch, inline: Inline
) -> None:
    upgrade_code()
    install(sqlite_url)
    monkeypatch.undo()
    add_event(sqlite_url)
    with relay_for(sqlite_url, "database").running(), create_consumer(sqlite_url).start(60) as consumer:
        wait_until(lambda: consumer.stats.applied == 1)
        assert inline.run("status", "--database", sqlite_url).code == 0


def test_a_separate_database_of_the_broker_must_be_migrated_too(
    sqlite_url: str, tmp_path: Path, upgrade_code: Upgrade, caplog: pytest.LogCaptureFixture
) -> None:
    broker_database = f"sqlite:///{tmp_path / 'broker.db'}"
    broker = f"database+{broker_database}"
    install(broker_database, ["outbox"])
    upgrade_code()
    install(sqlite_url)
    add_event(sqlite_url)
    with relay_for(sqlite_url, broker).running() as relay:
        wait_until(lambda: f"broker.db {OUTDATED}" in caplog.text or relay.stats.sent)
        assert relay.stats.sent == 0
    with pytest.raises(BrokerError, match=f"broker.db {OUTDATED}"), create_consumer(sqlite_url, broker).start(60):
        pass


@pytest.mark.parametrize("has_relay", [False, True])
def test_status_reports_older_tables_in_a_separate_database_of_the_broker(
    sqlite_url: str, tmp_path: Path, upgrade_code: Upgrade, inline: Inline, has_relay: bool
) -> None:
    broker_database = f"sqlite:///{tmp_path / 'broker.db'}"
    broker = f"database+{broker_database}?table_prefix=bus_"
    install(broker_database, ["outbox"], table_prefix="bus_")
    upgrade_code()
    install(sqlite_url)

    def read_commands() -> dict[str, list[str]]:
        status = inline.run("status", "--json", env={"PILLARBOX_DATABASE": sqlite_url, "PILLARBOX_BROKER": broker})
        return {finding["cause"]: finding["commands"] for finding in status.json["findings"]}

    with relay_for(sqlite_url, broker).running() if has_relay else nullcontext():
        if has_relay:
            wait_until(lambda: "broker-unavailable" in read_commands())
        (command,) = read_commands()["tables-outdated"]
    assert "Migrated" in inline.run(*shlex.split(command)[1:]).out
    assert "tables-outdated" not in read_commands()


@pytest.mark.parametrize("command", ["relay --until-empty", "doctor"])
def test_a_command_that_cannot_wait_exits_with_the_code_for_tables(
    sqlite_url: str, upgrade_code: Upgrade, inline: Inline, command: str
) -> None:
    install(sqlite_url)
    upgrade_code()
    result = inline.run(*command.split(), "--database", sqlite_url, "--broker", "database")
    assert result.code == 5
    assert OUTDATED in " ".join((result.out + result.err).split())


@pytest.mark.matrix("once")
@on_databases("postgres", "mysql")
@pytest.mark.parametrize(("parts", "prefix"), [(PARTS, "shop_"), (("inbox",), "")], ids=["both", "inbox"])
def test_status_reports_older_tables_until_its_commands_are_run(
    database_url: str, tmp_path: Path, upgrade_code: Upgrade, inline: Inline, parts: tuple[Part, ...], prefix: str
) -> None:
    other_inbox = f"sqlite:///{tmp_path / 'other.db'}"
    install(database_url, parts, table_prefix=prefix)
    install(other_inbox, ["inbox"])
    upgrade_code()
    env = {"PILLARBOX_DATABASE": database_url, "PILLARBOX_TABLE_PREFIX": prefix}
    read_status = partial(inline.run, "status", "--json", "--inbox", other_inbox, env=env)

    status = read_status()
    assert status.code == 1
    finding = status.json["findings"][0]
    assert finding["cause"] == "tables-outdated"
    assert sum(OUTDATED in line for line in finding["evidence"]) == len(parts) + 1

    for command in finding["commands"]:
        assert "Migrated" in inline.run(*shlex.split(command)[1:], env=env).out
    assert read_status().code == 0


def test_an_emptied_revision_table_is_refused_until_install_has_repeated_the_migrations(
    sqlite_url: str, upgrade_code: Upgrade
) -> None:
    upgrade_code()
    install(sqlite_url)
    run_script(sqlite_url, "DELETE FROM pillarbox_inbox_revision")
    with pytest.raises(SchemaMismatchError, match="has revision 0"), create_consumer(sqlite_url).start(60):
        pass
    install(sqlite_url)
    with create_consumer(sqlite_url).start(60):
        pass
