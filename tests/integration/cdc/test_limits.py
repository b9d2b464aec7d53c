"""CDC mode with a low memory limit, a slow broker, and psycopg's pipeline mode."""

import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from pillarbox import Event
from pillarbox.process import memory_limit
from pillarbox.relay import sender
from tests.integration.cdc.harness import CdcHarness
from tests.integration.frameworks.test_django import Project
from tests.integration.relay.helpers import running
from tests.waiting import wait_until

on_postgres = pytest.mark.parametrize("database_name", ["postgres"], indirect=True)


@on_postgres
def test_low_memory_limit_reduces_read_ahead(harness: CdcHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_limit, "memory_limit", lambda: 16 << 20)
    events = [Event((b"%d" % n).ljust(1 << 20), type="t", content_type="text/plain", key="k") for n in range(10)]
    with harness.app.begin() as connection:
        harness.outbox.add_all(connection, events, "orders")
    harness.broker.down = True

    with harness.relay().started() as relay:
        wait_until(lambda: harness.broker.calls)
        buffer = relay._store._log_store._reader.buffer
        wait_until(lambda: buffer.is_full or len(buffer) == 10)
        assert len(buffer) <= 2
        harness.broker.down = False
        wait_until(lambda: harness.arrived == [*range(10)])


@on_postgres
@pytest.mark.parametrize(("fast_rate", "is_large"), [(10**12, False), (1, True)])
def test_only_a_fast_broker_gets_large_batches(
    harness: CdcHarness, monkeypatch: pytest.MonkeyPatch, fast_rate: int, is_large: bool
) -> None:
    monkeypatch.setattr(sender, "_FAST_BROKER_RATE", fast_rate)
    for _ in range(7):
        harness.add(1_000)
    harness.broker.down = True

    with (
        patch.object(harness.broker, "publish", wraps=harness.broker.publish) as publish,
        running(harness.relay(), "a") as relay,
    ):
        wait_until(lambda: harness.broker.calls and len(relay._store._log_store._reader.buffer) == 7_000)
        harness.broker.down = False
        wait_until(lambda: relay.stats.sent == 7_000)

    assert (max(len(call.args[0]) for call in publish.call_args_list) > 2_000) == is_large


@on_postgres
def test_django_adds_an_event_once_in_pipeline_mode(harness: CdcHarness, tmp_path: Path) -> None:
    script = """
import django; django.setup()
from django.db import connection, transaction
from pillarbox import Event
from pillarbox.frameworks.django import outbox
with transaction.atomic():
    outbox.add(Event(b"1", type="t", content_type="text/plain", key="k"), "orders")
    with connection.connection.pipeline():
        outbox.add(Event(b"2", type="t", content_type="text/plain", key="k"), "orders")
"""
    Project(tmp_path, harness.url, "psycopg").run("-c", script)

    assert harness.drain() == [1, 2]


def test_relay_process_frees_reference_cycles_despite_reduced_garbage_collection() -> None:
    script = """
import threading, weakref
from pillarbox.process.memory_limit import tuned_memory_management
class Lost: pass
with tuned_memory_management():
    freed, lost = threading.Event(), Lost()
    lost.parts = [[lost] for _ in range(1_000)]
    weakref.finalize(lost, freed.set)
    del lost
    assert freed.wait(30)
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)
