"""The SQL with which processes find each other, and count and claim the events that they share."""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock
from uuid import uuid4

import pytest
from sqlalchemy import Connection, Engine, event

from pillarbox.core.consumer.parking.claiming import HoldClaimer
from pillarbox.core.consumer.reporting.error_reporting import DatabaseOutage
from pillarbox.core.consumer.scheduling.jobs import ClaimKind
from pillarbox.core.inbox.failures import Failure
from pillarbox.core.inbox.sql import heartbeats, parking
from pillarbox.core.inbox.sql.claims import Claimant, Release
from pillarbox.core.inbox.sql.holds import find_holds
from pillarbox.core.inbox.sql.parking import NewEvent
from pillarbox.db.dialects import dialect_of
from tests.support.consumer.queue_harness import QueueHarness
from tests.support.consumer.shared_database import shared_database

CLAIMANT = Claimant("stock", ["orders"], "token", lease=3600, skip_locked=False)
RETRY, DEAD = Failure("broken", 1, delay=600), Failure("broken", 1, delay=None)


@pytest.fixture(scope="module", params=["postgres", "mysql", "mysql57", "mariadb"])
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, request.param, tmp_path_factory) as engine:
        yield engine


@pytest.fixture
def connection(database: Engine) -> Iterator[Connection]:
    with database.connect() as connection:
        yield connection


def park(connection: Connection, keys: Iterable[int], failure: Failure | None = None, *, shared: bool = True) -> None:
    events = [NewEvent(key, uuid4().hex, "orders", "", "k", {}, b"", failure) for key in keys]
    parking.park(connection, "stock", events, is_shared=shared)


def choose_holds(connection: Connection, harness: QueueHarness, *, limit: int) -> list[int]:
    """Run one search, and return the holds that the process tries to claim. It gets none of them."""
    claimer = HoldClaimer(harness.context, CLAIMANT, harness.queue, DatabaseOutage("stock", harness.clock.monotonic))
    inbox = SimpleNamespace(read=lambda work: work(connection), write=lambda work: work(connection))
    limits = {ClaimKind.HELD: limit, ClaimKind.RETRY: 2}
    with (
        mock.patch.object(harness.work.budget, "begin_search", return_value=limits),
        mock.patch.object(Claimant, "claim", return_value=[]) as claim,
    ):
        claimer.claim_due_holds(inbox)
    return claim.call_args.kwargs["hashes"] if claim.called else []


def test_later_events_of_shared_keys_count_up_to_a_limit_for_each_key(connection: Connection) -> None:
    park(connection, [1, 2, 3], shared=False)
    park(connection, [2, 3, 4])
    park(connection, [3] * 20, shared=False)
    assert find_holds(connection, "stock", [1, 2, 3, 4, 5], only_shared=True) == {2, 3, 4}
    assert CLAIMANT.count_shared_events(connection, most_per_key=10) == 2 + 10 + 1
    assert replace(CLAIMANT, sources=["payments"]).count_shared_events(connection, most_per_key=10) == 0


@pytest.mark.parametrize("failure", [RETRY, DEAD, Failure("no handler", 0, delay=600)], ids=["retry", "dead", "wait"])
def test_failed_events_and_those_behind_them_do_not_count(connection: Connection, failure: Failure) -> None:
    park(connection, [1, 1, 1])
    (hold,) = CLAIMANT.claim(connection, [1], lambda _: 0.0, page_size=10)
    assert CLAIMANT.count_shared_events(connection, most_per_key=10) == 3
    CLAIMANT.release(connection, [Release(1, failed=(hold.events[0].event_id, failure))])
    assert CLAIMANT.count_shared_events(connection, most_per_key=10) == 0
    assert not find_holds(connection, "stock", [1], only_shared=True)


@pytest.mark.parametrize("shared", [True, False])
def test_until_empty_waits_for_shared_events_that_another_process_runs(connection: Connection, shared: bool) -> None:
    park(connection, [1], shared=shared)
    replace(CLAIMANT, token="other").claim(connection, [1], lambda _: 0.0, page_size=10)
    assert CLAIMANT.has_work(connection) == shared


def test_claiming_100_holds_with_one_event_needs_as_many_statements_as_claiming_5(connection: Connection) -> None:
    def count_statements(hashes: range) -> int:
        statements.clear()
        assert len(CLAIMANT.claim(connection, hashes, lambda _: 0.0, page_size=5)) == len(hashes)
        return len(statements)

    park(connection, range(105))
    statements: list[object] = []
    event.listen(connection, "before_cursor_execute", lambda *arguments: statements.append(arguments))
    assert 0 < count_statements(range(100)) == count_statements(range(100, 105))


@pytest.mark.parametrize(("scheme", "shares"), [("amqp", True), ("database", False)])
def test_only_processes_that_share_choose_different_holds_among_the_oldest(
    connection: Connection, scheme: str, shares: bool
) -> None:
    park(connection, range(60))
    park(connection, range(60, 120))
    choices = [choose_holds(connection, QueueHarness(scheme=scheme), limit=5) for _ in range(10)]
    assert {len(hashes) for hashes in choices} == {5}
    assert (len(chosen := set().union(*choices)) > 10) == shares
    assert max(chosen) < 60


@pytest.mark.parametrize(("holds", "overdue", "claims"), [(60, 900, 16), (40, 900, 8), (60, -900, 8)])
def test_process_claims_ahead_only_if_no_process_has_taken_many_due_holds(
    connection: Connection, holds: int, overdue: int, claims: int
) -> None:
    park(connection, range(holds))
    connection.exec_driver_sql(
        f"UPDATE pillarbox_inbox_hold SET due_at = {dialect_of(connection).now_plus(f'{-overdue}')}"
    )
    harness = QueueHarness(scheme="amqp")
    choose_holds(connection, harness, limit=5)
    assert harness.work.budget.count_unused(ClaimKind.HELD, harness.clock.monotonic()) == claims


@pytest.mark.parametrize(("shared", "claims"), [(True, 5), (False, 8)])
def test_first_search_that_finds_shared_holds_leaves_workers_for_the_own_events(
    connection: Connection, shared: bool, claims: int
) -> None:
    park(connection, range(20), shared=shared)
    harness = QueueHarness(scheme="amqp")
    harness.put(*"abc")

    assert len(choose_holds(connection, harness, limit=8)) == claims


def test_only_recent_offers_of_the_consumers_other_processes_count(connection: Connection) -> None:
    for consumer, instance, free_workers in [
        ("stock", "idle", 1),
        ("stock", "busy", 0),
        ("stock", "own", 5),
        ("stock", "old", 5),
        ("mail", "other", 5),
    ]:
        report = heartbeats.Report(sources=[instance], free_workers=free_workers)
        heartbeats.write(connection, consumer, instance, report)
    long_ago = dialect_of(connection).now_plus("-900")
    connection.exec_driver_sql(f"UPDATE pillarbox_inbox_consumer SET seen_at = {long_ago} WHERE instance = 'old'")
    assert heartbeats.find_offered_sources(connection, "stock", "own", max_age=600) == {"idle"}
