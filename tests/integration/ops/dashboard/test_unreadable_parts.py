"""`status`, the metrics and the dashboard never show zero for a count that they could not read."""

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import create_autospec
from uuid import uuid4

import pytest
from sqlalchemy import Connection, Engine, make_url

from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.connections.engines import Timeouts
from pillarbox.ops.doctor.sql.server import REQUIRED_PRIVILEGES, TABLES
from pillarbox.ops.status.wiring import collect_backlog
from pillarbox.ops.telemetry.backlog import BacklogCache
from pillarbox.ops.telemetry.metrics import RelayCollector
from pillarbox.support.config import Config
from pillarbox_lab.proxy import FaultProxy
from tests.support.cli.processes import Finished, Inline
from tests.support.cli.shop import Shop, parked_event
from tests.support.ops.dashboard import DashboardHarness

on_mysql_and_postgres = pytest.mark.parametrize(
    "dashboard", [pytest.param(name, marks=pytest.mark.services) for name in ("mysql", "postgres")], indirect=True
)


@pytest.fixture
def shop(dashboard: DashboardHarness) -> Shop:
    """Return a shop whose consumer is running, and has one dead letter."""
    dashboard.shop.park(parked_event("e1", "order 1", "LookupError"))
    with dashboard.engine.begin() as connection:
        heartbeats.write(connection, "stock", "host-1", heartbeats.Report(sources=["orders"], interval=3_600))
    return dashboard.shop


def make_slow(monkeypatch: pytest.MonkeyPatch, *queries: str) -> list[Connection]:
    """Replace these queries with a statement that the server cancels. The returned list gets an item for each call."""
    calls = []

    def sleep(connection: Connection, **arguments: object) -> None:
        calls.append(connection)
        is_mysql = connection.dialect.name == "mysql"
        connection.exec_driver_sql(
            "SELECT 1 FROM pillarbox_partition WHERE SLEEP(60)" if is_mysql else "SELECT pg_sleep(60)"
        )

    monkeypatch.setattr("pillarbox.ops.status.monitor.MONITOR_TIMEOUTS", Timeouts(statement=2, lock=1))
    for query in queries:
        monkeypatch.setattr(f"pillarbox.ops.status.monitor.{query}", sleep)
    return calls


def get_severities(result: Finished) -> dict[str, str]:
    return {finding["cause"]: finding["severity"] for finding in result.json["findings"]}


def scrape_names(shop: Shop) -> set[str]:
    config = Config(database=shop.database, broker=shop.broker)
    cache = BacklogCache(partial(collect_backlog, config), first_query_timeout=60)
    exporter = SimpleNamespace(snapshots=tuple, backlogs=lambda: {"shop": cache.latest()})
    return {metric.name.removeprefix("pillarbox_") for metric in RelayCollector(exporter).collect() if metric.samples}


@contextmanager
def create_user(shop: Shop, readable_tables: Iterable[str]) -> Iterator[Shop]:
    url = make_url(shop.database)
    user = f"user_{uuid4().hex[:12]}"
    is_mysql = url.get_backend_name() == "mysql"
    shop.execute(f"CREATE USER {user} {'IDENTIFIED BY' if is_mysql else 'PASSWORD'} 'x'")
    try:
        for table in readable_tables:
            shop.execute(f"GRANT SELECT ON {table} TO {user}")
        yield Shop(url.set(username=user, password="x").render_as_string(hide_password=False), shop.broker)
    finally:
        if not is_mysql:
            shop.execute(f"DROP OWNED BY {user}")
        shop.execute(f"DROP USER {user}")


@on_mysql_and_postgres
def test_one_slow_query_hides_neither_a_stopped_consumer_nor_its_dead_letters(
    shop: Shop, inline: Inline, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.execute("UPDATE pillarbox_inbox_consumer SET seen_at = seen_at - INTERVAL '3' HOUR")
    make_slow(monkeypatch, "read_retention")

    result = inline.run("status", "--json", env=shop.env)

    assert (result.code, result.json["dead_letters"]) == (1, 1)
    assert get_severities(result).items() >= {("consumer-down", "critical"), ("partial-view", "warning")}
    assert "Could not read: retention" in [finding["title"] for finding in result.json["findings"]]


@pytest.mark.long
@on_mysql_and_postgres
def test_after_two_timeouts_the_outbox_is_skipped_but_the_consumers_are_read(
    shop: Shop, inline: Inline, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = make_slow(monkeypatch, "queries.read_relays", "queries.read_backlog", "read_stats", "read_retention")

    result = inline.run("status", "--json", env=shop.env)

    assert (result.code, len(calls)) == (1, 2)
    assert (result.json["relays"], result.json["consumers"][0]["dead_letters"]) == (None, 1)


@pytest.mark.long
@on_mysql_and_postgres
def test_status_reconnects_only_once_to_a_database_that_has_frozen(
    shop: Shop, inline: Inline, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = make_url(shop.database)
    connect = create_autospec(Engine.raw_connection, side_effect=Engine.raw_connection)

    with FaultProxy(url.host, url.port) as proxy:

        def freeze(connection: Connection) -> None:
            monkeypatch.setattr(Engine, "raw_connection", connect)
            proxy.freeze()
            connection.exec_driver_sql("SELECT 1")

        monkeypatch.setattr("pillarbox.ops.status.monitor.read_mode", freeze)
        result = inline.run("status", "--json", env=Shop(proxy.through(shop.database), shop.broker).env)

    attempts = sum(call.args[0].url.database == url.database for call in connect.call_args_list)
    assert (result.code, result.json["dead_letters"], attempts) == (1, None, 1)


def test_unreadable_failures_are_unknown_in_every_view(shop: Shop, dashboard: DashboardHarness, inline: Inline) -> None:
    metrics = {"outbox_events", "subscription_dead_letters", "subscription_held_events"}
    assert metrics <= scrape_names(shop)
    shop.execute("ALTER TABLE pillarbox_inbox_hold RENAME TO elsewhere")

    result = inline.run("status", "--json", env=shop.env)

    assert (result.code, get_severities(result)["partial-view"]) == (1, "critical")
    assert (result.json["dead_letters"], result.json["consumers"][0]["dead_letters"]) == (None, None)
    assert re.search(r"total( +unknown){4}", inline.run("status", env=shop.env).out)
    assert not scrape_names(shop) & {*metrics, "outbox_oldest_waiting_seconds"}
    dashboard.open().assert_text("Not everything could be read", "Dead letters unknown")


def test_unreadable_relays_are_unknown_in_every_view(shop: Shop, dashboard: DashboardHarness, inline: Inline) -> None:
    shop.execute("ALTER TABLE pillarbox_relay RENAME TO elsewhere")

    result = inline.run("status", "--json", env=shop.env)

    assert (result.code, result.json["relays"]) == (1, None)
    assert scrape_names(shop) & {"outbox_relays", "subscription_dead_letters"} == {"subscription_dead_letters"}
    dashboard.open().assert_text("Relays not visible")


def test_pending_events_are_unknown_while_the_broker_cannot_be_read(shop: Shop, inline: Inline) -> None:
    result = inline.run("status", "--json", "--broker", "database+postgresql://app@127.0.0.1:1/log", env=shop.env)

    assert (result.json["pending"], result.json["waiting"], result.json["dead_letters"]) == (None, None, 1)


def test_an_unavailable_inbox_fails_but_one_that_is_not_installed_does_not(
    shop: Shop, inline: Inline, tmp_path: Path
) -> None:
    (tmp_path / "empty.db").touch()
    read_status = partial(inline.run, "status", "--json", "--inbox", env=shop.env)

    unavailable = read_status("postgresql://app@127.0.0.1:1/stock")
    not_installed = read_status(f"sqlite:///{tmp_path / 'empty.db'}")

    assert (unavailable.code, unavailable.json["dead_letters"]) == (1, None)
    assert (not_installed.code, not_installed.json["dead_letters"]) == (0, 1)


@on_mysql_and_postgres
@pytest.mark.parametrize("role", ["relay", pytest.param("writer", marks=pytest.mark.long)])
def test_a_part_that_the_users_role_does_not_cover_is_no_failure(shop: Shop, inline: Inline, role: str) -> None:
    with create_user(shop, REQUIRED_PRIVILEGES[role]) as restricted:
        result = inline.run("status", "--json", env=restricted.env)

    assert result.code == 0, result.out
    assert result.json["dead_letters"] is None


@pytest.mark.long
@on_mysql_and_postgres
@pytest.mark.parametrize("table", ["pillarbox_relay", "pillarbox_inbox_parked", "pillarbox_inbox_consumer"])
def test_a_missing_grant_of_the_reader_is_a_failure(shop: Shop, inline: Inline, table: str) -> None:
    with create_user(shop, {*TABLES["outbox"], *TABLES["inbox"]} - {table}) as restricted:
        result = inline.run("status", "--json", env=restricted.env)

    assert (result.code, get_severities(result).get("partial-view")) == (1, "critical")
