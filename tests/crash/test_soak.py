"""The soak, short: real processes are killed and frozen, links are cut, and then every event is accounted for."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from sqlalchemy import text

from pillarbox.events.destination import Topic
from pillarbox_lab.sandboxes import broker_sandbox, database_sandbox
from pillarbox_lab.soak import SoakOptions, SoakResult, balance, run_soak
from pillarbox_lab.soak.drain import replay_suspects
from pillarbox_lab.soak.reading import read_rows
from pillarbox_lab.soak.report import JSON_NAME, PAGE_NAME, page
from pillarbox_lab.soak.roles import Withdrawn, adding, engine_for, make_devices
from tests.soak_servers import PAIRS

CONSUMER = "pillarbox_lab_notifier"


def told(result: SoakResult) -> str:
    """What a failing test prints."""
    return page(result)[:20_000]


def check(result: SoakResult) -> None:
    assert result.passed, told(result)
    assert result.balance.business > 50, told(result)
    assert result.balance.applied == result.balance.business


def test_a_short_soak_without_any_server_loses_invents_and_repeats_nothing(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "pillarbox", "lab", "soak", "--minutes", "0.07", "--kill-every", "300ms", "--json"]
    command += ["--relays", "2", "--rate", "60", "--keys", "10", "--drain", "60", "--out", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=110, check=False)
    assert done.returncode == 0, done.stdout[-5_000:] + done.stderr[-5_000:]
    found = json.loads(done.stdout)
    figures = found["figures"]
    assert found["passed"]
    assert figures["kills"] >= 6, figures
    assert figures["events committed"] == figures["applied"] > 50, figures
    assert figures["losses"] == figures["ghosts"] == figures["applied twice"] == figures["order breaks"] == 0
    assert [name for name in found["kills_by_point"] if "." in name], "nobody was killed at a point of its work"
    assert "none lost, none invented, none applied twice" in (tmp_path / PAGE_NAME).read_text()
    assert json.loads((tmp_path / JSON_NAME).read_text())["figures"] == figures


@pytest.mark.timeout(240)
def test_a_short_soak_on_postgresql_and_rabbitmq_with_broken_links(postgres_url: str, rabbitmq_url: str) -> None:
    options = SoakOptions(
        seconds=8, kill_every=0.3, database=postgres_url, broker=rabbitmq_url, rate=150, drain=60, seed=3
    )
    result = run_soak(options)
    check(result)
    assert result.kills >= 12, told(result)
    assert result.count("link") > 0, told(result)
    assert result.count("freeze") > 0, told(result)
    assert result.links_absent == {}


@pytest.mark.long
@pytest.mark.timeout(600)
def test_two_minutes_on_mysql_and_kafka(mysql_url: str, kafka_url: str) -> None:
    options = SoakOptions(
        seconds=120,
        kill_every=0.5,
        database=mysql_url,
        broker=kafka_url,
        drain=180,
    )
    result = run_soak(options)
    check(result)
    assert result.kills >= 200, told(result)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", PAIRS)
def test_a_soak_goes_through_restarts_of_its_database_and_its_broker(name: str, tmp_path: Path) -> None:
    with PAIRS[name]() as pair:
        options = SoakOptions(
            seconds=60,
            kill_every=0.5,
            database=pair.database,
            broker=pair.broker,
            disturb=tuple(one.command for one in pair.commands),
            disturb_times=4,
            out=tmp_path,
        )
        result = run_soak(options)
        assert sum(one.times for one in pair.commands) == 4, [one.errors for one in pair.commands]
    check(result)
    assert result.kills >= 90, told(result)


@pytest.mark.long
@pytest.mark.timeout(1500)
@pytest.mark.parametrize("source", ["polling", "log"])
@pytest.mark.parametrize("name", PAIRS)
def test_ten_minutes_of_kills(name: str, source: str, tmp_path: Path) -> None:
    """The log has one reader, which at the pace of polling would hardly get to work."""
    kill_every = 0.5 if source == "polling" else 2.0
    with PAIRS[name]() as pair:
        commands = tuple(one.command for one in pair.commands)
        result = run_soak(
            SoakOptions(
                seconds=600,
                kill_every=kill_every,
                database=pair.database,
                broker=pair.broker,
                disturb=commands,
                drain=300,
                source=source,
                out=tmp_path,
            )
        )
    check(result)
    assert result.kills >= 500 / kill_every, told(result)


# The balance itself, on real rows ------------------------------------------------------------------------------------


def test_the_balance_of_real_tables_finds_what_was_done_to_them() -> None:
    with database_sandbox(None, "soak") as database, broker_sandbox(None, "soak") as broker:
        shop, consumers = engine_for(database.shop_url), engine_for(database.consumers_url)
        make_devices(shop, 4)
        add = adding(shop, broker.destination)
        add(["d0000", "d0001"])
        with pytest.raises(Withdrawn):
            add(["d0002"], withdraw=True)
        with shop.begin() as connection:  # one waits for a relay, of the other nothing is left
            connection.execute(text("DELETE FROM outbox_ready WHERE id = (SELECT MIN(id) FROM outbox_event)"))
        with consumers.begin() as connection:
            for _ in range(2):
                connection.execute(
                    text("INSERT INTO lab_notification (consumer, event_id) VALUES (:consumer, 'nobody''s')"),
                    {"consumer": CONSUMER},
                )
        rows = read_rows(database.shop_url, database.consumers_url, CONSUMER, broker.records())
        shop.dispose()
        consumers.dispose()
    found = balance(rows)
    assert len(rows.business) == 2
    assert found.count("loss") == 1
    assert found.count("unfinished") == 1
    assert found.count("ghost") == 1
    assert found.count("applied twice") == 1
    assert not found.balanced


@pytest.mark.parametrize(("error", "replayed"), [("crash-loop: 3 relays died", 1), ("refused: too large", 0)])
def test_only_dead_letters_that_random_kills_explain_are_replayed(error: str, replayed: int) -> None:
    with database_sandbox(None, "soak") as database:
        shop = engine_for(database.shop_url)
        make_devices(shop, 1)
        adding(shop, Topic("anywhere"))(["d0000"])
        with shop.begin() as connection:
            connection.execute(
                text(
                    "INSERT INTO outbox_parked (partition_no, lane, id, destination_no, state, attempts, error, error_at)"
                    " SELECT partition_no, lane, id, destination_no, 'DEAD', 1, :error, CURRENT_TIMESTAMP FROM outbox_ready"
                ),
                {"error": error},
            )
            connection.execute(text("DELETE FROM outbox_ready"))
        assert replay_suspects(database.shop_url) == replayed
        assert replay_suspects(database.shop_url) == 0
        with shop.connect() as connection:
            reasons = connection.execute(text("SELECT reason FROM outbox_replay")).scalars().all()
        shop.dispose()
    assert len(reasons) == replayed
