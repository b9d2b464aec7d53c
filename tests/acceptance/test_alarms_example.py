"""The complete alarms example: Mosquitto, MySQL, Kafka and nine processes."""

import re
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from examples.alarms.experiment.audit import audit
from examples.alarms.experiment.live_view import serve_live_view
from examples.alarms.experiment.progress import drain, warm_up
from examples.alarms.experiment.system import MODULES, Servers, System, running, within
from examples.harness.backlog import BacklogMonitor
from tests.support.paths import ROOT


@pytest.fixture
def servers(mysql_url: str, kafka_url: str, mosquitto_url: str, monkeypatch: pytest.MonkeyPatch) -> Servers:
    monkeypatch.chdir(ROOT)
    return Servers(mysql_url, kafka_url, mosquitto_url)


def run(module: str, *arguments: str | Path) -> str:
    result = subprocess.run([sys.executable, "-m", module, *arguments], capture_output=True, text=True, timeout=500)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.timeout(360)
@pytest.mark.long
def test_every_alarm_is_notified_once_and_in_order_while_processes_are_killed(servers: Servers, tmp_path: Path) -> None:
    with (
        running(servers, tmp_path, devices=100) as system,
        serve_live_view(system, BacklogMonitor({})) as url,
        httpx.Client(base_url=url, headers={"X-Alarms": "1"}, timeout=60, trust_env=False) as page,
    ):
        assert "<canvas" in page.get("/").text
        assert httpx.post(f"{url}/kill/relay", timeout=60, trust_env=False).is_client_error  # a cross-site request
        page.post("/switch/twice").raise_for_status()
        warm_up(system)
        system.set_controls(alarms=100)
        for name in ("service", "notification", "devices"):
            _wait_for_more_alarms(system)
            page.post(f"/kill/{name}").raise_for_status()
        assert within(60, lambda: system.number("SELECT SUM(escalated) FROM decisions"))
        assert drain(system)

        totals, state = audit(system), page.get("/state").json()
        assert totals.passed, totals
        assert totals.tallies["notification"].duplicates_delivered
        assert totals.tallies["escalations"].applied
        assert state["processes"]["service"]["done"] == totals.tallies["service"].applied
        assert state["processes"]["service"]["restarts"]
        _assert_tampering_is_detected(system)


def _wait_for_more_alarms(system: System) -> None:
    before = system.number("SELECT COUNT(*) FROM alarms")
    assert within(60, lambda: system.number("SELECT COUNT(*) FROM alarms") > before)


def _assert_tampering_is_detected(system: System) -> None:
    ((device,),) = system.rows("SELECT device FROM decisions WHERE escalated LIMIT 1")
    (first,), (second,) = system.rows(f"SELECT id FROM alarms WHERE device = {device} ORDER BY number LIMIT 2")
    system.simulation_rows("INSERT INTO notified (id) VALUES (?)", first)
    system.simulation_rows("UPDATE notified SET id = 'no alarm' WHERE id = ?", second)
    with system.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE totals SET times = times + 1 ORDER BY device, state LIMIT 1")
    totals = audit(system)
    notifications = totals.tallies["notification"]
    assert (notifications.ghosts, notifications.losses, notifications.applied_twice, totals.out_of_order) == (
        1,
        1,
        1,
        1,
    )
    assert totals.tallies["statistics"].applied_twice == 1


@pytest.mark.long
@pytest.mark.timeout(400)
def test_storm_of_ten_thousand_alarms_is_notified_completely_in_groups(servers: Servers, tmp_path: Path) -> None:
    with running(servers, tmp_path, devices=10_000) as system:
        warm_up(system)
        system.set_controls(storm=True)
        assert within(60, lambda: system.simulation_rows("SELECT 1 FROM controls WHERE NOT storm"))
        assert drain(system)
        totals = audit(system)
        assert totals.passed, totals
        assert totals.tallies["rules"].applied >= 10_000
        assert len(system.simulation_rows("SELECT key FROM texts")) < 1_000


@pytest.mark.long
@pytest.mark.fault
@pytest.mark.timeout(600)
def test_totals_are_correct_after_minutes_of_kills(servers: Servers, tmp_path: Path) -> None:
    output = run("examples.alarms", "--kill", "--seconds", "120", "--out", tmp_path)
    assert set(re.findall(r"kill -9 of (\w+)", output)) >= set(MODULES)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_telemetry_report_shows_that_the_outbox_writes_five_rows_per_reading(servers: Servers, tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    run("examples.alarms.experiment.telemetry", "--rates", "1000", "--seconds", "3", "--page", page)
    direct_rows, outbox_rows = (
        float(line.split("|")[5]) for line in page.read_text().splitlines() if "the outbox |" in line
    )
    assert direct_rows < 4.9 <= outbox_rows
    assert (tmp_path / "images/telemetry-latency.svg").read_text().count("<polyline") == 2
