"""CDC mode with Django, async engines, the dashboard and partition pruning."""

import asyncio
from pathlib import Path

import pytest
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pillarbox import AsyncOutbox, Event, relay_for
from pillarbox.cdc.switching import use_connector, use_log
from pillarbox.db.migrations.install import install
from pillarbox.ops.status import Monitor
from pillarbox.retention.partitions import drop_partitions
from pillarbox.retention.policy import RetentionPeriods
from tests.integration.cdc.harness import CdcHarness, findings, open_cdc_harness
from tests.integration.dashboard.conftest import dashboard  # noqa: F401 - a fixture
from tests.integration.dashboard.harness import SCREENS, DashboardHarness
from tests.integration.frameworks.serving import count
from tests.integration.frameworks.test_django import MANAGE, PLACE_THREE, Project
from tests.integration.retention.test_partitions import partitioning_statements
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def with_drivers(postgres: list[str], mysql: list[str]) -> pytest.MarkDecorator:
    cases = [("postgres", driver) for driver in postgres] + [("mysql", driver) for driver in mysql]
    return pytest.mark.parametrize(("database_name", "driver"), cases, indirect=["database_name"])


@with_drivers(["psycopg", "psycopg2"], ["pymysql", "mysqldb"])
def test_django_adds_and_publishes_events(
    database_url: str, driver: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    if driver == "mysqldb":
        request.getfixturevalue("mysqldb")
    project = Project(tmp_path, database_url, driver, RELAY={"source": "log"})
    project.migrate()
    init = ["pillarbox", "init", "--source", "log"]
    if driver == "psycopg2":
        assert "pip install" in project.manage(*init, status=3)
        project.driver = "psycopg"
    project.manage(*init)
    project.driver = driver
    project.killed_at("outbox.before-commit:3", *PLACE_THREE)
    project.killed_at("outbox.after-commit:3", *PLACE_THREE)
    assert (count(database_url, "outbox_event"), count(database_url, "outbox_ready")) == (5, 0)

    project.driver = driver.removesuffix("2")
    project.manage("pillarbox", "relay", "--until-empty")

    with project.running(MANAGE, "pillarbox", "consume"):
        wait_until(lambda: count(database_url, "shop_reservation") == 5)
    assert count(database_url, "outbox_receipt") == 0


@with_drivers(["asyncpg", "psycopg_async"], ["aiomysql", "asyncmy"])
def test_async_engine_adds_and_publishes_events(harness: CdcHarness, driver: str) -> None:
    url = make_url(harness.url)
    engine = create_async_engine(url.set(drivername=f"{url.get_backend_name()}+{driver}"))
    events = [Event(b"%d" % number, type="t", content_type="text/plain", key="k") for number in range(1, 7)]

    async def add() -> None:
        outbox = AsyncOutbox(bind=engine)
        for parts in ([events[:1], events[1:3]], [events[3:5], events[5:]]):
            async with AsyncSession(engine) as session, session.begin():
                for part in parts:
                    await outbox.add_all(session, part, "orders")
        await engine.dispose()

    use_log(harness.engine)
    asyncio.run(add())
    relay_for(engine, harness.broker).run(until_empty=True)

    assert (harness.arrived, harness.count("outbox_receipt")) == ([1, 2, 3, 4, 5, 6], 0)


def test_partitions_are_dropped_once_published_and_the_reader_continues(database_url: str, database_name: str) -> None:
    with open_cdc_harness(database_url, log=False) as harness:
        harness.sql(*partitioning_statements("PostgreSQL" if database_name == "postgres" else "MySQL"))
        install(database_url, ["outbox"])
        use_log(harness.engine)
        harness.add(15)
        harness.drain()
        harness.add(10)
        assert list(drop_partitions(harness.engine, RetentionPeriods(sent=0)))
        assert harness.states() == {"SENT": 6, "PENDING": 10}
        assert Monitor(harness.engine).status().counts["SENT"] == 6

        with harness.relay().started():
            wait_until(lambda: harness.states() == {"SENT": 16})
            list(drop_partitions(harness.engine, RetentionPeriods(sent=0)))
            harness.add(10)
            wait_until(lambda: harness.states() == {"SENT": 16})
            assert not findings(harness)
        assert harness.arrived == [*range(1, 36)]
        assert harness.sql("SELECT 1 FROM outbox_receipt_range WHERE last_id < 20") == []


@pytest.mark.parametrize("dashboard", ["postgres", "mysql"], indirect=True)
def test_dashboard_shows_events_published_from_the_log_and_replays_dead_letters(dashboard: DashboardHarness) -> None:  # noqa: F811
    use_log(dashboard.engine)
    (sent,) = dashboard.add("a")
    dashboard.block("b", behind=2)
    (waiting,) = dashboard.add("c")

    assert {dashboard.open(screen).status for screen in SCREENS} == {200}
    dashboard.open(f"event?id={sent}").assert_text("The broker confirmed it")
    dashboard.open(f"event?id={waiting}").assert_text("waiting for a relay")
    with dashboard.relay().started():
        dashboard.open("failures").click("Replay").send()
        wait_until(lambda: dashboard.states() == {"SENT": 5})


@pytest.mark.parametrize("dashboard", ["postgres", "mysql"], indirect=True)
def test_dashboard_does_not_report_an_unchecked_connector_as_healthy(dashboard: DashboardHarness) -> None:  # noqa: F811
    use_connector(dashboard.engine, "shop")
    (added,) = dashboard.add("a")

    assert {dashboard.open(screen).status for screen in SCREENS} == {200}
    assert "No problems found" not in dashboard.open("now").assert_text("pillarbox debezium check").text
    dashboard.open(f"event?id={added}").assert_text("Debezium may have published it")
