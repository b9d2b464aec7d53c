"""`pillarbox doctor`: its output, its exit codes, and how it handles invalid input and unavailable servers."""

import re
import socket
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from pillarbox.ops.doctor.checks.operations import BACKLOG_ALERT, DEAD_LETTER_ALERT
from pillarbox.ops.doctor.runner import CHECKS
from pillarbox_lab.results import save_run
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop
from tests.support.lab.samples import ghost_cell, sample_run, unexpected_loss_cell
from tests.support.ops.metrics import metric_names
from tests.support.paths import ROOT


def verdicts(report: dict) -> dict[str, str]:
    return {check["name"]: check["verdict"] for check in report["results"]}


def test_every_declared_check_is_run() -> None:
    sources = "".join(path.read_text() for path in (ROOT / "src/pillarbox/ops/doctor/checks").glob("*.py"))
    assert len(re.findall(r"^@check\(", sources, re.MULTILINE)) == len(set(CHECKS))


def test_only_the_problems_and_a_total_are_printed_by_default(inline: Inline, sqlite_url: str) -> None:
    shop = Shop.create(sqlite_url, "database")
    broken = inline.run("doctor", env=shop.env).out
    assert re.search(r"FAIL .*\n +found  No relay is running\n +fix  Run `pillarbox run`.*\n +why  \w", broken)
    assert not re.search(r"^ *(pass|built in|unknown|skipped|ok)  ", broken, re.MULTILINE)

    inline.run("relay", "--until-empty", "--scheduled-every", "3600", env=shop.env)
    total, hint = inline.run("doctor", env=shop.env).out.splitlines()
    assert re.match(r"0 fail, 0 warn, \d+ unknown, \d+ pass", total)
    assert "--all" in hint


def test_all_prints_every_check_and_the_failures_last(inline: Inline, shop: Shop) -> None:
    result = inline.run("doctor", "--all", env=shop.env)
    assert result.code == 1
    # Checks that are skipped for the same reason share a line.
    assert all(f" {check.name}: " in result.out or f" {check.name}, " in result.out for check in CHECKS)
    assert re.search(r"FAIL .*\n +found  No relay is running\n +fix  Run `pillarbox run`.*\n +why  \w", result.out)
    assert result.out.rindex("unknown  ") < result.out.index("FAIL")


def test_relay_that_a_scheduler_starts_is_not_reported_as_missing(inline: Inline, sqlite_url: str) -> None:
    shop = Shop.create(sqlite_url, "database")
    assert inline.run("relay", "--until-empty", "--scheduled-every", "3600", env=shop.env).code == 0
    result = inline.run("doctor", "--only", "relays", "--only", "leases", "--json", env=shop.env)
    assert verdicts(result.json) == {"relays": "pass", "leases": "pass"}


@pytest.mark.parametrize(("name", "value"), [("JITTER", "false"), ("BASE", "60"), ("MAX_ATTEMPTS", "30000")])
def test_a_warning_has_its_own_exit_code(inline: Inline, shop: Shop, name: str, value: str) -> None:
    assert inline.run("doctor", "--only", "retry-policy", env=shop.env).code == 0
    assert (
        inline.run("doctor", "--only", "retry-policy", env=shop.env | {f"PILLARBOX_RELAY__RETRY__{name}": value}).code
        == 7
    )


def test_lab_report_passes_unless_it_is_old_or_has_unexpected_results(
    inline: Inline, shop: Shop, tmp_path: Path
) -> None:
    run = sample_run()
    for started, cell, code in (
        (time.time(), ghost_cell(), 0),
        (0.0, ghost_cell(), 7),
        (time.time(), unexpected_loss_cell(), 7),
    ):
        save_run(
            tmp_path / "lab", replace(run, facts=replace(run.facts, started=started), cells=(cell,), complete=True)
        )
        assert inline.run("doctor", "--only", "fault-tests", "--lab-report", "lab", env=shop.env).code == code


@pytest.mark.parametrize(
    ("option", "value", "code"),
    [
        ("--only", "no-such-check", 3),
        ("--role", "king=me", 3),
        ("--role", "writer", 2),
        ("--binlog-from", "binlog.1", 3),
        ("--prometheus", "file:///etc/passwd", 3),
        ("--lab-report", "nowhere", 3),
        ("--broker", "pigeon://roof", 3),
        ("--inbox", "no url", 3),
        ("--timeout", "nan", 2),
    ],
)
def test_bad_input_is_refused(inline: Inline, shop: Shop, option: str, value: str, code: int) -> None:
    result = inline.run("doctor", option, value, env=shop.env).assert_stderr()
    assert (result.code, result.out) == (code, "")


@pytest.mark.parametrize("scheme", ["postgresql", "mysql"])
def test_unavailable_database_is_reported_once_and_no_check_passes(inline: Inline, scheme: str) -> None:
    result = inline.run("doctor", "--database", f"{scheme}://shop:s3cret@127.0.0.1:1/shop").assert_stderr()
    assert (result.code, result.out.count("PB-004"), "s3cret" in result.out) == (4, 1, False)
    assert re.search(r" 0 pass.*The report is partial", result.out)


@pytest.mark.long
@pytest.mark.parametrize(
    ("database", "broker"), [("postgresql", "kafka://{}"), ("mysql", "amqp://h?management=http://{}")]
)
def test_unresponsive_servers_are_waited_for_only_once(inline: Inline, database: str, broker: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        urls = ("--database", f"{database}://a@{address}/b", "--broker", broker.format(address))
        result = inline.run("doctor", *urls, "--destination", "orders", "--json")
    assert [error["code"] for error in result.json["errors"]] == ["PB-004", "PB-005"]  # and no PB-075


def test_newer_schema_does_not_affect_checks_that_do_not_use_its_tables(inline: Inline, shop: Shop) -> None:
    shop.execute("UPDATE pillarbox_meta SET schema_version = 2")
    result = inline.run("doctor", "--json", env=shop.env)
    assert (result.code, [error["code"] for error in result.json["errors"]]) == (5, ["PB-007"])
    assert (verdicts(result.json)["relays"], verdicts(result.json)["inbox-unique-key"]) == ("unknown", "pass")


def test_mistyped_sqlite_path_is_not_created(inline: Inline, tmp_path: Path) -> None:
    assert inline.run("doctor", "--database", "sqlite:///typo.db").code == 5
    assert not (tmp_path / "typo.db").exists()


@pytest.mark.parametrize(
    ("option", "code"), [("--timeout=1e-9", "PB-075"), ("--prometheus=http://127.0.0.1:1", "PB-076")]
)
def test_skipped_and_unanswered_checks_are_reported(inline: Inline, shop: Shop, option: str, code: str) -> None:
    result = inline.run("doctor", "--only", "backlog", option, "--json", env=shop.env)
    assert (result.code, result.json["errors"][0]["code"], verdicts(result.json)) == (4, code, {"backlog": "unknown"})


def test_shipped_alerts_match_the_alerts_that_the_doctor_expects() -> None:
    shipped = (ROOT / "deploy" / "alerts.yaml").read_text()
    assert all(
        re.search(alert.query_pattern, shipped) and alert.metric in metric_names()
        for alert in (BACKLOG_ALERT, DEAD_LETTER_ALERT)
    )
