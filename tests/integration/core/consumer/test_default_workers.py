"""The default limits leave each consumer a worker, and count only the handlers that hold a connection."""

import gc
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest
from sqlalchemy import Engine, create_engine

from pillarbox import Consumer, Event, Outbox, Received, install, relay_for
from pillarbox.core.consumer.scheduling.worker_limits import choose_limits, divide_pool
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.inbox.sql.heartbeats import Report
from pillarbox.effects import Effects
from pillarbox_lab.conformance.consumer_harness import WAIT
from services.waiting import wait_until
from tests.support.deadlines import FOREVER
from tests.support.servers.own_pgbouncer import own_pgbouncer

pytestmark = pytest.mark.services

StartBlocked = Callable[..., list[str]]


@contextmanager
def blocked_consumers(url: str) -> Iterator[tuple[Engine, StartBlocked]]:
    """Yield a function that starts a consumer with a backlog. It returns the events whose handlers have started."""

    def start(name: str, *, atomic: bool) -> list[str]:
        started = list[str]()
        consumer = Consumer(name, database=engine, broker="database", sources=[name])

        @consumer.on("work", atomic=atomic)
        def block(event: Received) -> None:
            started.append(event.id)
            may_finish.wait(FOREVER)

        with engine.begin() as connection:
            Outbox().add_all(connection, [Event({}, type="work", key=str(n)) for n in range(8)], to=name)
        relay_for(url, "database", retention=None).run(until_empty=True)

        stack.enter_context(consumer.start(WAIT))
        stack.callback(may_finish.set)
        return started

    may_finish = threading.Event()
    engine = create_engine(url, connect_args={"prepare_threshold": None})
    with ExitStack() as stack:
        stack.callback(engine.dispose)
        yield engine, start


def test_behind_a_pooler_long_transactions_stop_no_other_handlers(postgres_url: str) -> None:
    install(postgres_url)
    with own_pgbouncer(postgres_url, "default_pool_size = 20") as url, blocked_consumers(url) as (engine, start):
        _effects = Effects("billing", engine)
        exports = start("exports", atomic=True)
        wait_until(lambda: len(exports) == 3, WAIT)

        orders, mails = start("orders", atomic=True), start("mails", atomic=False)
        wait_until(lambda: len(orders) == 1, WAIT, what="a consumer's last worker")
        wait_until(lambda: len(mails) == 5, WAIT, what="the handlers that hold no connection")
        assert (len(exports), len(orders)) == (3, 1)


def test_an_effects_object_that_is_collected_while_a_consumer_connects_costs_no_worker(
    postgres_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    def collect_after_connecting(record: logging.LogRecord) -> bool:
        if "prefetch" in record.getMessage():
            garbage.clear()
            gc.collect()
        return True

    install(postgres_url)
    garbage = [Effects("earlier", postgres_url)]
    caplog.set_level(logging.INFO, "pillarbox.consumer")
    with caplog.filtering(collect_after_connecting), blocked_consumers(postgres_url) as (_, start):
        started = start("mails", atomic=False)
        wait_until(lambda: len(started) == 5, WAIT)

    assert garbage == []


@pytest.mark.parametrize(("processes", "workers"), [(1, 3), (5, 3), (6, 2), (7, 2), (8, 1), (16, 1)])
def test_processes_with_effects_leave_a_part_of_the_pool_free(processes: int, workers: int) -> None:
    assert divide_pool(processes) == workers


def test_only_running_processes_with_transactions_and_effects_divide_the_pool(
    sqlite_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeats, "INTERVAL_SECONDS", FOREVER)
    install(sqlite_url)
    engine = create_engine(sqlite_url)
    with engine.begin() as connection:
        for consumer, instance, report in (
            ("orders", "host-1-a", Report()),
            ("billing", "host-1-b", Report()),
            ("orders", "host-2-a", Report(all_atomic=False)),
            ("mails", "host-2-b", Report(any_atomic=False)),
            ("mails", "host-3-a", Report(any_atomic=False)),
            ("orders", "host-4-a", Report(stopped=True)),
        ):
            heartbeats.write(connection, consumer, instance, report)
        assert heartbeats.count_processes_with_effects(connection) == 0

    Effects("billing", engine).call("event", "charge", lambda key: None)
    with engine.connect() as connection:
        assert heartbeats.count_processes_with_effects(connection) == 2
    engine.dispose()


def test_behind_a_pooler_many_processes_with_effects_get_fewer_workers(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeats, "count_processes_with_effects", lambda _connection: 7)
    install(postgres_url)
    with own_pgbouncer(postgres_url, "default_pool_size = 20") as url, blocked_consumers(url) as (engine, start):
        start("orders", atomic=True)
        limit = choose_limits(None, engine, all_atomic=True, is_embedded=True, is_pooled=True).pooled
        wait_until(lambda: limit and limit.size == 2, WAIT)


def test_behind_a_pooler_only_the_default_for_transactions_is_lower_and_it_does_not_grow() -> None:
    engine = create_engine("postgresql+psycopg://127.0.0.1/never_connected")
    default, chosen = (choose_limits(workers, engine, all_atomic=False, is_pooled=True) for workers in (None, 8))

    assert (default.workers, default.transactions, default.growth) == (15, 3, None)
    assert (chosen.workers, chosen.transactions, chosen.pooled) == (8, 8, None)
    assert choose_limits(None, engine, all_atomic=False).pooled is None
