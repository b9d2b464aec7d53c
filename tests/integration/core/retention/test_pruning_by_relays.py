"""Relays prune without being configured, and `status` reports tables that only grow."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from pillarbox import Pillarbox, Relay, relay_for
from pillarbox.db.connections.transactions import Transactions
from pillarbox.ops.sql import audit
from pillarbox.ops.status.monitor import Monitor
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.ops.repairs import TOMORROW, add, statuses
from tests.support.outbox.sql_outbox import SUBTRACT_SECONDS, SqlOutbox

pytestmark = pytest.mark.matrix("each_case")


@pytest.fixture(autouse=True)
def short_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PILLARBOX_RETENTION__INTERVAL", "0.05")


def add_old_events(outbox: SqlOutbox) -> None:
    add(outbox, "a", "b", "c")
    add(outbox, "scheduled", available_at=TOMORROW)
    relay_for(outbox.url, MemoryPublisher()).run(until_empty=True)
    for table, column in (("pillarbox_event", "recorded_at"), ("pillarbox_receipt", "sent_at")):
        earlier = SUBTRACT_SECONDS[outbox.dialect].format(column=column, seconds=10 * 86_400).replace(":", "\\:")
        outbox.run(f"UPDATE {table} SET {column} = {earlier}")


def growth_findings(outbox: SqlOutbox) -> list[str]:
    return [finding.title for finding in Monitor(outbox.engine).status().findings if finding.cause == "table-growth"]


@contextmanager
def running_relay(outbox: SqlOutbox, **options: float) -> Iterator[Relay]:
    pillarbox = Pillarbox(outbox.url, broker=MemoryPublisher(), run_relay=True, **options)
    with pillarbox.running():
        yield pillarbox.relay


def test_relays_prune_published_events_by_default_and_record_it(outbox: SqlOutbox) -> None:
    add_old_events(outbox)
    add(outbox, "recent", "newest")
    assert growth_findings(outbox) == ["Published events are not being pruned"]
    with running_relay(outbox) as first, running_relay(outbox) as second:
        wait_until(lambda: first.stats.pruned + second.stats.pruned == 3)
        wait_until(lambda: statuses(outbox) == ["SCHEDULED", "SENT", "SENT"])
    (entry,) = Transactions(outbox.engine).read(audit.read_outbox_entries)
    assert (entry.action, entry.subject, entry.count) == ("prune", "older than 7 days", 3)
    assert growth_findings(outbox) == []


def test_with_a_period_of_zero_the_next_run_prunes_all_but_the_newest_event(outbox: SqlOutbox) -> None:
    add(outbox, "a", "b", "c")
    with running_relay(outbox, retention=0) as relay:
        wait_until(lambda: relay.stats.pruned == 2)
    assert statuses(outbox) == ["SENT"]


def test_status_uses_the_retention_period_of_the_relay(outbox: SqlOutbox) -> None:
    add_old_events(outbox)
    with running_relay(outbox, retention=30 * 86_400):
        wait_until(lambda: not growth_findings(outbox))
    assert statuses(outbox).count("SENT") == 3


@pytest.mark.long
def test_an_embedded_relay_keeps_and_archives_events_as_the_environment_says(
    outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PILLARBOX_RETENTION__KEEP", "90d")
    monkeypatch.setenv("PILLARBOX_RETENTION__ARCHIVE", "table")
    add_old_events(outbox)
    add(outbox, "newest")
    with running_relay(outbox):
        wait_until(lambda: not growth_findings(outbox) and statuses(outbox).count("SENT") == 4)
    with running_relay(outbox, retention=7 * 86_400) as relay:  # The argument wins, although it equals the default.
        wait_until(lambda: relay.stats.pruned == 3)
    assert outbox.rows("SELECT COUNT(*) FROM pillarbox_archive") == [(3,)]


def fail_to_archive(events: object) -> None:
    raise ValueError("cannot store ann@example.org")


def test_the_message_of_an_archive_error_is_not_stored(outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PILLARBOX_RETENTION__ARCHIVE", f"{__name__}:fail_to_archive")
    add_old_events(outbox)
    with running_relay(outbox):
        wait_until(lambda: growth_findings(outbox) == ["The relay cannot prune old events"])
    ((error,),) = outbox.rows("SELECT pruning_error FROM pillarbox_state")
    assert "ValueError" in str(error)
    assert "ann@example.org" not in str(error)


@pytest.mark.long
@pytest.mark.services
@pytest.mark.parametrize("shared_outbox", ["postgres"], indirect=True)
def test_a_relay_without_the_privilege_reports_it_and_keeps_publishing(outbox: SqlOutbox) -> None:
    add_old_events(outbox)
    role = f"{outbox.engine.url.database}_relay"
    outbox.run(
        f"CREATE ROLE {role} LOGIN PASSWORD 'relay'",
        f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}",
        f"REVOKE DELETE ON pillarbox_event FROM {role}",
    )
    try:
        with relay_for(outbox.engine.url.set(username=role, password="relay"), MemoryPublisher()).running() as relay:
            wait_until(lambda: growth_findings(outbox) == ["The relay cannot prune old events"])
            add(outbox, "new")
            wait_until(lambda: relay.stats.sent == 1)
            outbox.run(f"GRANT DELETE ON pillarbox_event TO {role}")
            wait_until(lambda: relay.stats.pruned == 3 and not growth_findings(outbox))
    finally:
        outbox.run(f"DROP OWNED BY {role}", f"DROP ROLE {role}")
