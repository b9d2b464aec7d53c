"""Soak tests with real processes: kills, freezes and network faults, followed by a check of every event."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from sqlalchemy import text

from pillarbox.events.destination import Topic
from pillarbox_lab.sandboxes import broker_sandbox, database_sandbox
from pillarbox_lab.soak import SoakOptions, SoakResult, run_soak, verify
from pillarbox_lab.soak.drain import replay_suspects
from pillarbox_lab.soak.queries import read_rows
from pillarbox_lab.soak.report import JSON_NAME, MARKDOWN_NAME, render_markdown
from pillarbox_lab.soak.roles import (
    IntentionalRollbackError,
    create_application_engine,
    create_devices,
    make_transaction_writer,
)
from tests.support.servers.soak import PAIRS, start_pair

CONSUMER = "pillarbox_lab_notifier"


def failure_report(result: SoakResult) -> str:
    """Return the report to show when an assertion fails."""
    return render_markdown(result)[:20_000]


def assert_passed(result: SoakResult) -> None:
    assert result.passed, failure_report(result)
    assert result.verification.business > 50, failure_report(result)
    assert result.verification.applied - result.verification.repeated_calls == result.verification.business


@pytest.mark.long
def test_short_soak_without_servers_finds_no_losses_ghosts_or_repeated_effects(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "pillarbox", "lab", "soak", "--minutes", "0.07", "--kill-every", "300ms", "--json"]
    command += ["--relays", "2", "--rate", "60", "--keys", "10", "--drain", "60", "--out", str(tmp_path)]
    process = subprocess.run(command, capture_output=True, text=True, timeout=110, check=False)
    assert process.returncode == 0, process.stdout[-5_000:] + process.stderr[-5_000:]
    report = json.loads(process.stdout)
    figures = report["figures"]
    assert report["passed"]
    assert figures["kills"] >= 6, figures
    assert figures["events committed"] == figures["applied"] > 50, figures
    assert figures["losses"] == figures["ghosts"] == figures["applied twice"] == figures["out of order"] == 0
    assert [name for name in report["kills_by_point"] if "." in name], "no process was killed at a fault point"
    assert "no losses, no ghost messages, and no event applied twice" in (tmp_path / MARKDOWN_NAME).read_text()
    assert json.loads((tmp_path / JSON_NAME).read_text())["figures"] == figures


@pytest.mark.timeout(240)
@pytest.mark.long
def test_short_soak_on_postgresql_and_rabbitmq_with_network_faults(postgres_url: str, rabbitmq_url: str) -> None:
    options = SoakOptions(
        seconds=8, kill_every=0.3, database=postgres_url, broker=rabbitmq_url, rate=150, drain=60, seed=3
    )
    result = run_soak(options)
    assert_passed(result)
    assert result.kills >= 12, failure_report(result)
    assert result.count("link") > 0, failure_report(result)
    assert result.count("freeze") > 0, failure_report(result)
    assert result.unavailable_links == {}


@pytest.mark.long
@pytest.mark.timeout(240)
def test_handlers_without_a_transaction_are_repeated_only_after_a_fault(postgres_url: str) -> None:
    options = SoakOptions(30, 1.0, postgres_url, "database", rate=80, consumer_options={"lease": 3}, atomic=False)
    result = run_soak(options)
    assert_passed(result)
    assert result.verification.replays > 0, failure_report(result)


@pytest.mark.long
@pytest.mark.timeout(240)
def test_soak_finds_events_out_of_order_if_failed_events_do_not_hold_their_keys(postgres_url: str) -> None:
    options = SoakOptions(10, 5.0, postgres_url, "database", keys=5, consumer_options={"lease": 3}, keep_order=False)
    result = run_soak(options)
    assert {finding.kind for finding in result.verification.findings} == {"order"}, failure_report(result)


def check_soak(name: str, folder: Path, *, seconds: int, min_seconds_of_kills: int) -> None:
    kill_every = 0.5
    disturb_times = max(4, seconds // 60)
    with start_pair(name) as pair:
        options = SoakOptions(
            seconds=seconds,
            kill_every=kill_every,
            database=pair.database,
            broker=pair.broker,
            disturb=tuple(command.command for command in pair.commands),
            disturb_times=disturb_times,
            drain=300,
            out=folder,
            **pair.options,
        )
        result = run_soak(options)
        errors = [command.errors for command in pair.commands]
        assert sum(command.times for command in pair.commands) == disturb_times, errors
    assert_passed(result)
    assert result.kills >= min_seconds_of_kills / kill_every, failure_report(result)


TEN_MINUTE_PAIRS = ["mysql-kafka", "postgres-database"]


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", [name for name in PAIRS if name not in TEN_MINUTE_PAIRS])
def test_one_minute_of_kills_and_server_restarts(name: str, tmp_path: Path) -> None:
    check_soak(name, tmp_path, seconds=60, min_seconds_of_kills=45)


@pytest.mark.long
@pytest.mark.timeout(1500)
@pytest.mark.parametrize("name", TEN_MINUTE_PAIRS)
def test_ten_minutes_of_kills_and_server_restarts(name: str, tmp_path: Path) -> None:
    check_soak(name, tmp_path, seconds=600, min_seconds_of_kills=500)


# Verification of real rows -------------------------------------------------------------------------------------------


def test_verification_detects_tampered_tables() -> None:
    with database_sandbox(None, "soak") as database, broker_sandbox(None, "soak") as broker:
        shop, consumers = (
            create_application_engine(database.shop_url),
            create_application_engine(database.consumers_url),
        )
        create_devices(shop, 4)
        add = make_transaction_writer(shop, broker.destination)
        add(["d0000", "d0001"])
        with pytest.raises(IntentionalRollbackError):
            add(["d0002"], roll_back=True)
        with shop.begin() as connection:  # one event stays pending, and the other is lost
            connection.execute(text("DELETE FROM pillarbox_ready WHERE id = (SELECT MIN(id) FROM pillarbox_event)"))
        with consumers.begin() as connection:
            for _ in range(2):
                connection.execute(
                    text("INSERT INTO lab_notification (consumer, event_id) VALUES (:consumer, 'nobody''s')"),
                    {"consumer": CONSUMER},
                )
        rows = read_rows(database.shop_url, database.consumers_url, CONSUMER, broker.records())
        shop.dispose()
        consumers.dispose()
    verification = verify(rows)
    assert len(rows.business) == 2
    assert verification.count("loss") == 1
    assert verification.count("unfinished") == 1
    assert verification.count("ghost") == 1
    assert verification.count("applied twice") == 1
    assert not verification.passed


@pytest.mark.parametrize(("cause", "replayed"), [("crash-loop", 1), ("rejected", 0)])
def test_only_suspected_poison_events_are_replayed(cause: str, replayed: int) -> None:
    with database_sandbox(None, "soak") as database:
        shop = create_application_engine(database.shop_url)
        create_devices(shop, 1)
        make_transaction_writer(shop, Topic("anywhere"))(["d0000"])
        with shop.begin() as connection:
            connection.execute(
                text(
                    "INSERT INTO pillarbox_parked"
                    " (partition_no, key_hash, id, destination_no, state, attempts, cause, error, error_at)"
                    " SELECT partition_no, key_hash, id, destination_no, 'DEAD', 1, :cause, '', CURRENT_TIMESTAMP"
                    " FROM pillarbox_ready"
                ),
                {"cause": cause},
            )
            connection.execute(text("DELETE FROM pillarbox_ready"))
        assert replay_suspects(database.shop_url) == replayed
        assert replay_suspects(database.shop_url) == 0
        with shop.connect() as connection:
            reasons = connection.execute(text("SELECT reason FROM pillarbox_repair")).scalars().all()
        shop.dispose()
    assert len(reasons) == replayed
