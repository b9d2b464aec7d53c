"""Killing the web workers whose relays are active loses and reorders nothing."""

import os
import signal
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from pillarbox import Event, Outbox, install
from services.waiting import wait_until
from tests.support.deadlines import FOREVER
from tests.support.frameworks.serving import listening, process
from tests.support.paths import ROOT
from tests.support.relay.process_harness import RelayHarness

MODULE = "tests.crash.web_application"
SERVERS = {
    "gunicorn": f"gunicorn --preload --workers 4 -c python:{MODULE} {MODULE}:wsgi --bind fd://",
    "uvicorn": f"uvicorn --workers 4 --timeout-worker-healthcheck 60 {MODULE}:asgi --fd ",
}


@pytest.mark.matrix("each_case")
@pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
@pytest.mark.parametrize("server", ["gunicorn", pytest.param("uvicorn", marks=pytest.mark.long)])
def test_standbys_take_over_from_killed_workers(server: str, database_url: str, tmp_path: Path) -> None:
    install(database_url)
    env = os.environ | {"PILLARBOX_DATABASE": database_url, "PILLARBOX_RELAY__LEASE": str(FOREVER)}
    with (
        closing(RelayHarness(database_url, "orders", tmp_path)) as harness,
        listening() as (socket, _),
        process([sys.executable, "-m", *f"{SERVERS[server]}{socket}".split()], pass_fds=[socket], cwd=ROOT, env=env),
    ):
        kill_oldest_workers(harness, 1)
        kill_oldest_workers(harness, 3)  # The standbys that are next in line die too.
        added = harness.rows("SELECT event_key, payload FROM pillarbox_event ORDER BY id")
        arrived = harness.rows("SELECT message_key, payload FROM pillarbox_broker_message ORDER BY message_offset")
    assert first_payloads_by_key(arrived) == first_payloads_by_key(added)


def kill_oldest_workers(harness: RelayHarness, count: int) -> None:
    """Kill the active relay's worker and the next ones during a backlog, and wait until it has been published."""
    relays = "SELECT relay_id FROM pillarbox_relay WHERE session_lock IS NOT NULL ORDER BY started_at, relay_id"
    wait_until(lambda: len(rows := harness.rows(relays)) == 4 and harness.owned_by(rows[0][0]) == 16, 120)
    pids = [int(relay_id.split("-")[-2]) for (relay_id,) in harness.rows(relays)[:count]]
    sent = harness.sent()
    with harness.database.engine.begin() as connection:
        events = [Event({"number": sent + number}, type="t", key=f"k{number % 40}") for number in range(3000)]
        Outbox(max_events=len(events)).add_all(connection, events, to="orders")
    wait_until(lambda: harness.sent() > sent)
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    harness.add("added after the kill", payload=str(sent).encode())
    wait_until(lambda: harness.waiting() == 0)


def first_payloads_by_key(rows: list[tuple[Any, ...]]) -> dict[str, list[bytes]]:
    """Group the payloads, without the duplicates that a crash may cause. The broker's keys are quoted."""
    payloads: dict[str, list[bytes]] = {}
    for key, payload in dict.fromkeys(rows):
        payloads.setdefault(key.strip('"'), []).append(payload)
    return payloads
