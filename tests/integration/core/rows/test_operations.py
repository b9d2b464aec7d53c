"""Relays build the events, and the commands check, repair, report and remove a publication."""

from collections.abc import Callable
from pathlib import Path

import pytest

from pillarbox import relay_for
from pillarbox.db.migrations.triggers import drop_triggers, postgres
from pillarbox.db.naming import PLAIN
from services.waiting import wait_until
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Cli, Finished, Inline
from tests.support.databases.migrations import on_databases
from tests.support.deadlines import FOREVER
from tests.support.outbox.catalog import APP, Catalog
from tests.support.paths import ROOT, python_path

Run = Callable[..., Finished]


@pytest.fixture
def run(catalog: Catalog, inline: Inline) -> Run:
    return lambda *arguments: inline.run("--app", APP, *arguments, env={"CATALOG": catalog.url})


def read_findings(run: Run) -> dict[str, str]:
    findings = run("status", "--json").json["findings"]
    return {each["cause"]: str(each) for each in findings if each["subject"] == "products"}


def test_resync_reports_and_repairs_what_no_trigger_has_seen(catalog: Catalog, run: Run) -> None:
    catalog.execute(
        "UPDATE products SET name = 'missed' WHERE id = 1",
        "DELETE FROM products WHERE id = 2",
        "INSERT INTO products (id, name) VALUES (3, 'chair'), (4, 'sofa')",
        "DELETE FROM pillarbox_marker",
    )
    report = run("resync", "--dry-run")
    assert (report.code, report.out) == (1, "products: compared 3 rows, and would publish 3 rows and 1 deletion.\n")
    assert len(catalog.events()) == 2

    assert run("resync", "products").code == 0
    assert catalog.copy() == catalog.rows()
    assert run("resync", "--dry-run").code == 0
    assert run("resync", "--all", "--json").json["publications"]["products"]["changed"] == 3
    assert len(catalog.events()) == 9
    assert "Choose from products" in run("resync", "product").err


def test_an_acknowledgment_outlasts_retries_but_does_not_cover_rows_that_fail_later(catalog: Catalog, run: Run) -> None:
    def is_acknowledged_after(statement: str) -> bool:
        catalog.execute(statement)
        run("relay", "--until-empty")
        return "harmless" in read_findings(run).get("rows-failing", "")

    assert not is_acknowledged_after("UPDATE products SET name = 'invalid' WHERE id = 1")
    assert run("ack", "rows-failing", "--reason", "harmless").code == 0
    assert is_acknowledged_after("UPDATE products SET name = 'table' WHERE id = 2")
    assert not is_acknowledged_after("UPDATE products SET name = 'valid' WHERE id = 1")
    assert not is_acknowledged_after("UPDATE products SET name = 'invalid' WHERE id = 2")
    assert "rows-failing" in read_findings(run)


@on_databases("sqlite")
def test_status_names_a_failing_row_and_a_scheduled_relay_fails(catalog: Catalog, run: Run) -> None:
    catalog.execute("UPDATE products SET name = CASE WHEN id = 1 THEN 'invalid' ELSE 'table' END")
    assert run("relay", "--until-empty").code == 1
    assert catalog.execute("SELECT COUNT(*) FROM pillarbox_receipt") == [(3,)]
    assert "1: ValueError: no such name" in read_findings(run)["rows-failing"]

    catalog.execute("UPDATE products SET name = 'valid'")
    assert run("relay", "--until-empty").code == 0
    assert not read_findings(run)


@on_databases("postgres")
def test_the_doctor_checks_the_markers_sequence_without_those_of_failing_rows(catalog: Catalog, run: Run) -> None:
    catalog.execute("UPDATE products SET name = 'invalid' WHERE id = 1")
    catalog.builder.build_all()

    report = run("doctor", "--only", "sequence-cache")
    assert (report.code, "marker_id_seq is ahead of its table" in report.out) == (0, True), report.out

    catalog.execute("UPDATE products SET name = 'new'")
    assert run("doctor", "--only", "sequence-cache").code == 0

    catalog.box.install()
    catalog.execute("ALTER SEQUENCE pillarbox_marker_marker_id_seq RESTART")
    assert "marker_id_seq is behind" in run("doctor", "--only", "sequence-cache").out


@on_databases("sqlite")
def test_status_reports_no_builder_old_markers_and_missing_triggers(catalog: Catalog, run: Run) -> None:
    assert "No process builds" in read_findings(run)["rows-waiting"]

    assert run("relay", "--until-empty").code == 0
    catalog.execute(
        "UPDATE products SET name = 'late'", "UPDATE pillarbox_marker SET marked_at = '2020-01-01 00:00:00'"
    )
    assert "are waiting" in read_findings(run)["rows-waiting"]

    with catalog.engine.begin() as connection:
        drop_triggers(connection, PLAIN)
    assert run("relay", "--until-empty").code == 1
    assert list(read_findings(run)) == ["triggers-missing"]
    assert len(catalog.events()) == 2

    assert (run("init").code, run("relay", "--until-empty").code) == (0, 0)
    assert not read_findings(run)
    assert catalog.copy() == catalog.rows()


def test_unpublish_removes_the_triggers_once_the_declaration_is_gone(
    catalog: Catalog, create_catalog: Callable[..., Catalog], run: Run, inline: Inline
) -> None:
    other = create_catalog(name="other")
    other.builder.build_all()
    assert "still publishes" in run("unpublish", "products", "--yes").err
    assert inline.run("unpublish", "product", "--yes", "--database", catalog.url).code == 1
    assert inline.run("unpublish", "products", "--yes", "--database", catalog.url).code == 0

    catalog.execute("UPDATE products SET name = 'private'")
    for table in ("marker", "ledger", "publication"):
        assert catalog.execute(f"SELECT DISTINCT publication FROM pillarbox_{table}") == [("other",)]


@on_databases("postgres")
def test_a_commit_wakes_the_builder(catalog: Catalog, monkeypatch: pytest.MonkeyPatch) -> None:
    always_notifies = postgres._FUNCTION.replace(postgres.CAN_NOTIFY_SQL, "true")  # noqa: SLF001
    monkeypatch.setattr(postgres, "_FUNCTION", always_notifies)  # The shared server allows two-phase commits.
    for name in ("_MIN_POLL_SECONDS", "_POLL_SECONDS", "_POLL_SECONDS_WITH_NOTIFICATIONS"):
        monkeypatch.setattr(f"pillarbox.core.rows.background.{name}", FOREVER)
    catalog.box.install()
    with catalog.box.running():
        for name in ("first", "second", "third"):
            catalog.execute(f"UPDATE products SET name = '{name}'")
            wait_until(lambda: catalog.copy() == catalog.rows())


@on_databases("postgres")
def test_a_standby_builds_if_the_active_relay_lacks_the_code(catalog: Catalog) -> None:
    with relay_for(catalog.url, "database").running() as active:
        wait_until(lambda: active.stats.partitions)
        with catalog.box.running():
            catalog.execute("UPDATE products SET name = 'new'")
            wait_until(lambda: active.stats.sent == 4)


@on_databases("postgres")
def test_follow_builds_while_debezium_publishes(catalog: Catalog, tmp_path: Path) -> None:
    catalog.execute("UPDATE pillarbox_meta SET mode = 'debezium'", "UPDATE products SET name = 'new'")
    variables = {"CATALOG": catalog.url, "PILLARBOX_APP": APP, "PYTHONPATH": python_path(ROOT)}
    with Cli(tmp_path).started("resync", "--follow", env=variables) as process:
        process.until(lambda: catalog.copy() == catalog.rows())
        process.interrupt()
        assert process.ended().code == 0
    assert catalog.execute("SELECT builder FROM pillarbox_publication") == [(None,)]
