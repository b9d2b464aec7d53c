"""The default limits leave each consumer a worker, and count only the handlers that hold a connection."""

import gc
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest
from sqlalchemy import Engine, create_engine

from pillarbox import Consumer, Event, Outbox, Received, install, relay_for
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
