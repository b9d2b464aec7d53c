"""The example Django project, run in real processes. Django's own test runner runs ``django_project/cases``."""

import json
import shutil
import subprocess
from importlib import import_module
from pathlib import Path

import httpx
import psycopg
import pytest

from pillarbox import install
from pillarbox.db.migrations.scripts import FOLDER, latest_revision
from pillarbox.db.notify import CHANNEL_SQL
from pillarbox_lab.ports import free_port
from services.waiting import wait_until
from tests.support.databases.revisions import NEXT_REVISION, run_script, write_next_revision
from tests.support.frameworks.django_example import MANAGE, PLACE_THREE, Project, database
from tests.support.frameworks.serving import count, listening
from tests.support.paths import ROOT


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    ("database_name", "driver"),
    [("sqlite", ""), ("postgres", "psycopg"), ("postgres", "psycopg2"), ("mysql", "pymysql"), ("mariadb", "mysqldb")],
    indirect=["database_name"],
)
@pytest.mark.parametrize(
    "pattern",
    [
        pytest.param("case_a*.py", marks=pytest.mark.matrix("each_case_on_mysql_and_postgres")),
        pytest.param("case_c*.py", marks=pytest.mark.matrix("each_case")),
        pytest.param("case_[!ac]*.py", marks=pytest.mark.matrix("each_case")),
    ],
    ids=["adding_and_admin", "consuming_and_checks", "others"],
)
def test_the_cases_pass_under_djangos_runner(
    database_url: str, driver: str, pattern: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    if driver == "mysqldb":
        request.getfixturevalue("mysqldb")
    project = Project(tmp_path, database_url, driver)
    assert "Ran 0 tests" not in project.manage("test", "cases", f"--pattern={pattern}", "--keepdb")


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["sqlite", "postgres"], indirect=True)
def test_test_databases_are_created_cloned_for_parallel_runs_and_dropped(database_url: str, tmp_path: Path) -> None:
    project = Project(tmp_path, database_url)
    del project.settings["DATABASES"]["default"]["TEST"]  # on SQLite: in memory
    assert "Cloning" in project.manage("test", "shop", "cases.case_adding", "--parallel=2")


@pytest.mark.long
@pytest.mark.parametrize("parallel", ["--parallel=1", "--parallel=2"])
def test_manage_py_test_starts_no_relay(parallel: str, tmp_path: Path) -> None:
    (tmp_path / "test_no_relay.py").write_text(
        "import threading\n"
        "from unittest.mock import patch\n"
        "from django.core.handlers.wsgi import WSGIHandler\n"
        "from django.test import SimpleTestCase\n"
        "from pillarbox.frameworks.django import relays\n"
        "class First(SimpleTestCase):\n"
        "    def test_it(self):\n"
        "        with patch.object(relays, 'start', wraps=relays.start) as start:\n"
        "            relays.start_on_request(WSGIHandler)\n"
        "        assert start.called\n"
        "        assert 'pillarbox-relay' not in [thread.name for thread in threading.enumerate()]\n"
        "class Second(First): pass\n"
    )
    project = Project(tmp_path, "sqlite:///:memory:", RUN_RELAY=True)
    assert "Ran 2 tests" in project.manage("test", "--pythonpath", str(tmp_path), "test_no_relay", parallel)


@pytest.mark.long
def test_the_fixture_works_with_pytest_django_and_without_migrations(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(
        "import threading\n"
        "from unittest.mock import patch\n"
        "from shop.consumers import stock\n"
        "from pillarbox.frameworks.django import relays\n"
        "def test_it(db, client, pillarbox_outbox):\n"
        "    with patch.object(relays, 'start') as start:\n"
        "        client.post('/orders', {'total': 1})\n"
        "        assert pillarbox_outbox.deliver_to(stock).applied == 1\n"
        "    assert not start.called\n"
        "    relays.start()  # as a live server's first request does\n"
        "    assert 'pillarbox-relay' not in [thread.name for thread in threading.enumerate()]\n"
    )
    assert "1 passed" in Project(tmp_path, "sqlite:///:memory:", RUN_RELAY=True).run("-m", "pytest", "--no-migrations")


@pytest.mark.timeout(240)
@pytest.mark.parametrize("database_name", ["postgres", pytest.param("mysql", marks=pytest.mark.long)], indirect=True)
@pytest.mark.long
def test_kills_of_producer_relay_and_consumer_leave_one_reservation_for_each_order(
    database_url: str, rabbitmq_url: str, tmp_path: Path
) -> None:
    relay = {"lease": 3, "broker_timeout": 1.4}
    project = Project(tmp_path, database_url, BROKER=f"{rabbitmq_url}?declare=classic", RELAY=relay)
    project.migrate()
    project.manage("pillarbox", "init")
    project.killed_at("outbox.before-commit:3", *PLACE_THREE)
    assert (count(database_url, "shop_order"), count(database_url, "pillarbox_event")) == (2, 2)
    project.killed_at("outbox.after-commit:3", *PLACE_THREE)
    assert (count(database_url, "shop_order"), count(database_url, "pillarbox_event")) == (5, 5)

    project.killed_at("relay.after-confirm", "pillarbox", "relay")
    with project.running(MANAGE, "pillarbox", "relay"):
        wait_until(lambda: count(database_url, "pillarbox_receipt") == 5, interval=0.1)

    project.killed_at("consumer.after-handler", "pillarbox", "consume")
    assert (count(database_url, "shop_reservation"), count(database_url, "pillarbox_inbox_event")) == (0, 0)
    project.killed_at("consumer.after-commit", "pillarbox", "consume")
    # Other workers may have committed too, even all five events. The next process therefore gets three new ones.
    assert count(database_url, "shop_reservation") == count(database_url, "pillarbox_inbox_event") >= 1
    project.manage(*PLACE_THREE)
    project.manage("pillarbox", "relay", "--until-empty")
    with project.running(MANAGE, "pillarbox", "consume", "stock", "--json", stdout=subprocess.PIPE) as consumer:
        wait_until(lambda: count(database_url, "pillarbox_inbox_event") == 8, interval=0.1)
        consumer.terminate()
        assert json.loads(consumer.communicate(timeout=30)[0])["consumers"][0]["duplicates"] >= 1
    assert count(database_url, "shop_reservation") == 8
    assert count(database_url, "shop_order WHERE id IN (SELECT order_id FROM shop_reservation)") == 8


@pytest.mark.long
def test_the_consumer_readiness_probe_uses_djangos_credentials(postgres_url: str, tmp_path: Path) -> None:
    project = Project(tmp_path, postgres_url)
    project.migrate()
    with project.running(MANAGE, "pillarbox", "consume", "--http", "127.0.0.1:0", stderr=subprocess.PIPE) as consumer:
        log_line = next(line.decode() for line in consumer.stderr if b"/health" in line)
        ready = log_line[log_line.index("http://") : log_line.index("/health")] + "/ready"
        wait_until(
            lambda: (
                (body := httpx.get(ready).json())["ok"] and body["consumers"][0]["details"]["effects_in_doubt"] == 0
            ),
            interval=0.1,
        )


@pytest.mark.long
def test_an_asgi_worker_starts_and_stops_a_relay(postgres_url: str, tmp_path: Path) -> None:
    project = Project(tmp_path, postgres_url, RUN_RELAY=True)
    project.migrate()
    serve = ("-m", "uvicorn", "asgi:application", "--fd")
    with listening() as (socket, address), project.running(*serve, str(socket), pass_fds=[socket]) as server:
        httpx.post(f"{address}/orders", data={"total": 1}, timeout=60, trust_env=False).raise_for_status()
        wait_until(lambda: count(postgres_url, "pillarbox_receipt") == 1, interval=0.1)
        server.terminate()
        server.wait(30)
    assert count(postgres_url, "pillarbox_partition WHERE owner <> ''") == 0


@pytest.mark.long
def test_runserver_reports_no_crash_after_its_reloader_has_killed_the_previous_server(
    postgres_url: str, tmp_path: Path
) -> None:
    project, log = Project(tmp_path, postgres_url, RUN_RELAY=True), tmp_path / "log"
    project.migrate()
    for number in (1, 2):
        port = free_port()
        with log.open("w") as file, project.running(MANAGE, "runserver", str(port), stderr=file) as reloader:
            with httpx.Client(transport=httpx.HTTPTransport(retries=8), timeout=60, trust_env=False) as client:
                client.post(f"http://127.0.0.1:{port}/orders", data={"total": 1}).raise_for_status()
            wait_until(lambda: count(postgres_url, "pillarbox_receipt") == number, interval=0.1)  # noqa: B023
            reloader.terminate()
            reloader.wait(30)
    assert "POST /orders" in log.read_text()
    assert "crash" not in log.read_text()


@pytest.mark.long
def test_a_commit_notifies_the_relays(postgres_url: str, tmp_path: Path) -> None:
    project = Project(tmp_path, postgres_url)
    project.migrate()
    with psycopg.connect(postgres_url.replace("+psycopg", ""), autocommit=True) as listener:
        ((channel,),) = listener.execute(f"SELECT {CHANNEL_SQL}").fetchall()
        listener.execute(f"LISTEN {channel}")
        project.manage(*PLACE_THREE)
        assert len(list(listener.notifies(timeout=10, stop_after=3))) == 3


@pytest.mark.long
def test_commands_use_the_options_of_each_database_in_each_process(
    postgres_url: str, sqlite_url: str, tmp_path: Path
) -> None:
    with psycopg.connect(postgres_url.replace("+psycopg", "")) as connection:
        connection.execute("CREATE SCHEMA shop")
    project = Project(tmp_path, postgres_url, "psycopg2", DATABASES=["default", "second-one"])
    in_schema = database(postgres_url, OPTIONS={"options": "-c search_path=shop"})
    project.settings["DATABASES"] = {"default": in_schema, "second-one": database(sqlite_url)}
    project.migrate()
    assert "manage.py migrate --database second-one" in project.manage("check")
    project.migrate("--database=second-one")
    project.manage(*PLACE_THREE)
    project.manage("pillarbox", "relay", "--until-empty", "--settings", "case_settings")
    assert count(postgres_url, "shop.pillarbox_receipt") == 3
    project.manage("pillarbox", "status", "--database", "second-one")
    assert "== default, second_one ==" in project.manage("pillarbox", "failures", "list")
    assert "Choose one of: stock" in project.manage("pillarbox", "consume", "stok", status=3)


@pytest.mark.long
def test_check_reports_a_storage_engine_without_transactions(mariadb_url: str, tmp_path: Path) -> None:
    project = Project(tmp_path, mariadb_url)
    project.settings["DATABASES"]["default"]["OPTIONS"]["init_command"] = "SET default_storage_engine = MyISAM"
    assert "pillarbox.PB-020" in project.manage("check", status=1)


def test_each_revision_of_the_tables_has_a_django_migration() -> None:
    revisions = []
    for file in sorted((ROOT / "src/pillarbox/frameworks/django/migrations").glob("0*.py")):
        operations = import_module(f"pillarbox.frameworks.django.migrations.{file.stem}").Migration.operations
        revisions += [operation.revision for operation in operations if hasattr(operation, "revision")]
    assert revisions == list(range(1, latest_revision() + 1))


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql"], indirect=True)
def test_sqlmigrate_prints_sql_that_creates_the_tables(database_url: str, tmp_path: Path) -> None:
    run_script(database_url, Project(tmp_path, database_url).manage("sqlmigrate", "pillarbox", "0001", "--skip-checks"))
    assert all("is up to date" in sentence for sentence in install(database_url, revision=1))


@pytest.mark.long
def test_a_migration_installs_only_its_own_revision_and_in_the_schema_of_the_tables(
    postgres_url: str, tmp_path: Path
) -> None:
    run_script(postgres_url, "CREATE SCHEMA events")
    install(postgres_url, ["outbox"], schema="events", revision=1)
    next_release = shutil.copytree(FOLDER, tmp_path / "sql")
    write_next_revision(next_release, NEXT_REVISION)
    project = Project(tmp_path, postgres_url)
    project.settings["DATABASES"]["default"]["OPTIONS"] = {"options": "-c search_path=public,events"}
    project.settings |= {"INSTALLED_APPS": ["shop", "pillarbox.frameworks.django"], "MIDDLEWARE": []}
    script = f"""
from pathlib import Path
from django.core.management import call_command
from django.db import connection
from pillarbox.db.migrations import scripts

scripts.FOLDER = Path({str(next_release)!r})
connection.cursor().execute("CREATE SCHEMA tenant; SET search_path TO tenant, public")
call_command("migrate", "pillarbox", "0001")
"""
    project.manage("shell", "-c", script)
    assert [count(postgres_url, f"events.pillarbox_{part}revision") for part in ("", "inbox_")] == [1, 1]


@pytest.mark.long
@pytest.mark.parametrize("arguments", [("pillarbox", "--help"), ("help", "pillarbox")], ids=" ".join)
def test_help_lists_the_commands(sqlite_url: str, tmp_path: Path, arguments: tuple[str, ...]) -> None:
    output = Project(tmp_path, sqlite_url).manage(*arguments)
    assert output.startswith("Usage: python manage.py pillarbox ")
    assert "Common commands:\n  run " in output
