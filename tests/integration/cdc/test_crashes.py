"""Relays as processes that are killed or frozen, and a server that is, in the middle of a million events."""

import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from pillarbox.faultpoints import FAULT_POINTS
from tests.integration.cdc.world import World
from tests.waiting import wait_until

pytestmark = pytest.mark.matrix("each_case")

MANY = (
    "INSERT INTO outbox_event (event_id, event_type, schema_version, event_key, destination, content_type, payload,"
    " occurred_at, recorded_at, log_key_hash) SELECT LPAD(CONCAT(n), 36, '0'), 't', 1, CONCAT('k', MOD(n, 1000)), 'orders',"
    " 'text/plain', CAST(LPAD(CONCAT(n), 300, '0') AS {bytes}), NOW(), NOW(), MOD(n, 1000)"
    " FROM (SELECT a.n * 1000 + b.n + 1 AS n FROM thousand a, thousand b) m ORDER BY n"
)


@contextmanager
def child(world: World, file: Path, *fault: str) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "tests.integration.cdc.child", world.url, str(file), *fault]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def run(world: World, file: Path, *fault: str) -> int:
    with child(world, file, *fault) as process:
        return process.wait(100)


def check_all_arrived_in_order(file: Path, count: int) -> None:
    seen: set[int] = set()
    last: Counter[str] = Counter()
    for key, text in map(str.split, file.read_text().splitlines()):
        if (number := int(text)) not in seen:
            assert number > last[key]
            last[key] = number
            seen.add(number)
    assert len(seen) == count


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_kill_at_each_fault_point_loses_nothing(world: World, tmp_path: Path) -> None:
    for point in [one for one in FAULT_POINTS if one.startswith(("relay.", "log."))]:
        for key in "abab":
            world.add(4, key)
        world.add(1, "c", to=["orders", "audit"])
        assert run(world, tmp_path / "sent", point, "SIGKILL") == -signal.SIGKILL, point
        assert run(world, tmp_path / "sent") == 0

        check_all_arrived_in_order(tmp_path / "sent", world.added)
        assert world.states().keys() == {"SENT"}


@pytest.mark.long
def test_a_reader_goes_on_after_a_crash_of_the_server_that_cuts_a_large_transaction_short(
    world: World, database_name: str, request: pytest.FixtureRequest
) -> None:
    server = request.getfixturevalue(database_name)
    with world.relay(lease=5, broker_deadline=2).started(), world.app.connect() as connection:
        world.add(9_000, on=connection)
        world.add(1, "another")
        wait_until(lambda: world.arrived)
        server.kill()
        connection.invalidate()
        server.start()
        world.add()

        wait_until(lambda: world.states() == {"SENT": 2})
    assert set(world.arrived) == {9_001, 9_002}


@pytest.mark.long
@pytest.mark.timeout(600)
def test_init_that_is_killed_after_any_step_loses_nothing(world: World) -> None:
    with world.relay().started():
        for source in ("polling", "log"):
            for step in range(1, 20):
                world.add(2)
                fault = ["-m", "pillarbox.testing.faults", "--kill-at", f"source.after-step:{step}"]
                init = ["-m", "pillarbox", "init", "--source", source, "--database", world.url]
                if (status := subprocess.call([sys.executable, *fault, *init], timeout=100)) != -signal.SIGKILL:
                    break
            assert (status, step > 2) == (0, True)

        wait_until(lambda: world.states() == {"SENT": world.added})
    world.check_all_arrived_in_order()


def test_a_frozen_reader_is_replaced_and_records_nothing_when_it_wakes(world: World, tmp_path: Path) -> None:
    world.add(10)
    with child(world, tmp_path / "sent", "relay.after-claim", "SIGSTOP") as frozen:
        os.waitpid(frozen.pid, os.WUNTRACED)
        world.add(2)
        assert world.drain()[-9:] == [*range(4, 13)]
        recorded = world.sql("SELECT * FROM outbox_range ORDER BY 1")

        frozen.send_signal(signal.SIGCONT)

        assert frozen.wait(60) == 0
    assert world.sql("SELECT * FROM outbox_range ORDER BY 1") == recorded
    assert "k 11" not in (tmp_path / "sent").read_text()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_an_event_that_kills_relays_is_singled_out(world: World, tmp_path: Path) -> None:
    for key in [*"abcdefgh", "poison", *"abcdefgh"]:
        world.add(1, key)

    assert any(run(world, tmp_path / "sent") == 0 for _ in range(15))

    assert world.states() == {"SENT": 16, "DEAD": 1}
    check_all_arrived_in_order(tmp_path / "sent", 16)


@pytest.mark.long
@pytest.mark.timeout(1_800)
def test_a_million_events_of_one_transaction_take_150_mib_at_most_and_outlive_a_crash_of_the_server(
    world: World, tmp_path: Path, database_name: str, request: pytest.FixtureRequest
) -> None:
    file, server = tmp_path / "sent", request.getfixturevalue(database_name)
    world.sql("CREATE TABLE thousand (n INT)", f"INSERT INTO thousand VALUES ({'),('.join(map(str, range(1_000)))})")
    world.sql(MANY.format(bytes="bytea" if database_name == "postgres" else "BINARY"))

    with child(world, file) as relay:
        wait_until(lambda: file.exists() and file.stat().st_size > 2_000_000, 600)
        server.kill()
        server.start()
        peak = int(relay.communicate(timeout=1_200)[0]) / 1_024

    twice = file.read_text().count("\n") - 1_000_000
    print(f"{database_name}: {peak:.0f} MiB, {twice} sent twice, {world.count('outbox_range')} ranges")
    assert peak <= 150
    check_all_arrived_in_order(file, 1_000_000)
