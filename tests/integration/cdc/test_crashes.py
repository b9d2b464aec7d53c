"""CDC mode loses no events when a relay process is killed or frozen, or when the database server crashes."""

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
from tests.integration.cdc.harness import CdcHarness
from tests.waiting import wait_until

pytestmark = pytest.mark.matrix("each_case")

INSERT_MILLION_EVENTS = (
    "INSERT INTO outbox_event (event_id, event_type, schema_version, event_key, destination, content_type, payload,"
    " occurred_at, recorded_at, log_key_hash)"
    " SELECT LPAD(CONCAT(n), 36, '0'), 't', 1, CONCAT('k', MOD(n, 1000)), 'orders',"
    " 'text/plain', CAST(LPAD(CONCAT(n), 300, '0') AS {bytes}), NOW(), NOW(), MOD(n, 1000)"
    " FROM (SELECT a.n * 1000 + b.n + 1 AS n FROM thousand a, thousand b) m ORDER BY n"
)


@contextmanager
def relay_process(harness: CdcHarness, file: Path, *fault: str) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "tests.integration.cdc.child", harness.url, str(file), *fault]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def run_relay_process(harness: CdcHarness, file: Path, *fault: str) -> int:
    with relay_process(harness, file, *fault) as process:
        return process.wait(100)


def assert_all_arrived_in_order(file: Path, count: int) -> None:
    seen: set[int] = set()
    last_by_key: Counter[str] = Counter()
    for key, text in map(str.split, file.read_text().splitlines()):
        if (number := int(text)) not in seen:
            assert number > last_by_key[key]
            last_by_key[key] = number
            seen.add(number)
    assert len(seen) == count


@pytest.mark.long
@pytest.mark.timeout(300)
def test_kill_at_each_fault_point_loses_no_events(harness: CdcHarness, tmp_path: Path) -> None:
    for point in [name for name in FAULT_POINTS if name.startswith(("relay.", "log."))]:
        for key in "abab":
            harness.add(4, key)
        harness.add(1, "c", to=["orders", "audit"])
        assert run_relay_process(harness, tmp_path / "sent", point, "SIGKILL") == -signal.SIGKILL, point
        assert run_relay_process(harness, tmp_path / "sent") == 0

        assert_all_arrived_in_order(tmp_path / "sent", harness.added)
        assert harness.states().keys() == {"SENT"}


@pytest.mark.long
def test_reader_continues_after_a_server_crash_interrupts_a_large_transaction(
    harness: CdcHarness, database_name: str, request: pytest.FixtureRequest
) -> None:
    server = request.getfixturevalue(database_name)
    with harness.relay(lease=5, broker_timeout=2).started(), harness.app.connect() as connection:
        harness.add(9_000, on=connection)
        harness.add(1, "another")
        wait_until(lambda: harness.arrived)
        server.kill()
        connection.invalidate()
        server.start()
        harness.add()

        wait_until(lambda: harness.states() == {"SENT": 2})
    assert set(harness.arrived) == {9_001, 9_002}


@pytest.mark.long
@pytest.mark.timeout(600)
def test_killing_init_after_any_step_loses_no_events(harness: CdcHarness) -> None:
    with harness.relay().started():
        for source in ("polling", "log"):
            for step in range(1, 20):
                harness.add(2)
                fault = ["-m", "pillarbox.testing.faults", "--kill-at", f"source.after-step:{step}"]
                init = ["-m", "pillarbox", "init", "--source", source, "--database", harness.url]
                if (status := subprocess.call([sys.executable, *fault, *init], timeout=100)) != -signal.SIGKILL:
                    break
            assert (status, step > 2) == (0, True)

        wait_until(lambda: harness.states() == {"SENT": harness.added})
    harness.assert_all_arrived_in_order()


def test_frozen_reader_is_replaced_and_records_nothing_when_it_resumes(harness: CdcHarness, tmp_path: Path) -> None:
    harness.add(10)
    with relay_process(harness, tmp_path / "sent", "relay.after-claim", "SIGSTOP") as frozen:
        os.waitpid(frozen.pid, os.WUNTRACED)
        harness.add(2)
        assert harness.drain()[-9:] == [*range(4, 13)]
        recorded = harness.sql("SELECT * FROM outbox_receipt_range ORDER BY 1")

        frozen.send_signal(signal.SIGCONT)

        assert frozen.wait(60) == 0
    assert harness.sql("SELECT * FROM outbox_receipt_range ORDER BY 1") == recorded
    assert "k 11" not in (tmp_path / "sent").read_text()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_event_that_crashes_relays_becomes_a_dead_letter(harness: CdcHarness, tmp_path: Path) -> None:
    for key in [*"abcdefgh", "poison", *"abcdefgh"]:
        harness.add(1, key)

    assert any(run_relay_process(harness, tmp_path / "sent") == 0 for _ in range(15))

    assert harness.states() == {"SENT": 16, "DEAD": 1}
    assert_all_arrived_in_order(tmp_path / "sent", 16)


@pytest.mark.long
@pytest.mark.timeout(1_800)
def test_transaction_with_a_million_events_needs_at_most_150_mib_and_survives_a_server_crash(
    harness: CdcHarness, tmp_path: Path, database_name: str, request: pytest.FixtureRequest
) -> None:
    file, server = tmp_path / "sent", request.getfixturevalue(database_name)
    harness.sql("CREATE TABLE thousand (n INT)", f"INSERT INTO thousand VALUES ({'),('.join(map(str, range(1_000)))})")
    harness.sql(INSERT_MILLION_EVENTS.format(bytes="bytea" if database_name == "postgres" else "BINARY"))

    with relay_process(harness, file) as relay:
        wait_until(lambda: file.exists() and file.stat().st_size > 2_000_000, 600)
        server.kill()
        server.start()
        peak = int(relay.communicate(timeout=1_200)[0]) / 1_024

    duplicates = file.read_text().count("\n") - 1_000_000
    print(f"{database_name}: {peak:.0f} MiB, {duplicates} sent twice, {harness.count('outbox_receipt_range')} ranges")
    assert peak <= 150
    assert_all_arrived_in_order(file, 1_000_000)
