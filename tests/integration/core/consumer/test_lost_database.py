"""One process of a consumer loses its database, but not its broker."""

import threading
from itertools import count

import pytest
from sqlalchemy import make_url

from pillarbox import Received, RetryPolicy, install
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing
from pillarbox_lab.proxy import FaultProxy
from tests.support.brokers.any_broker import open_broker
from tests.support.deadlines import FOREVER


@pytest.mark.parametrize("broker", ["redis", pytest.param("kafka", marks=pytest.mark.long)])
@pytest.mark.services
def test_process_gives_up_its_partitions_and_rejoins_while_a_handler_without_a_transaction_continues(
    broker: str, postgres_url: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.core.consumer.threads.polling.LEAVE_AFTER_SECONDS", 0.3)
    monkeypatch.setattr("pillarbox.support.config.retry.OUTAGE_RETRY", RetryPolicy(base=0.01, cap=0.1))
    engine, url, numbers = consumer_engine(postgres_url), make_url(postgres_url), count()
    request.addfinalizer(engine.dispose)
    install(engine, ["inbox"])
    runs, proceed = list[str](), threading.Event()

    def export(event: Received[Thing]) -> None:
        runs.append(event.id)
        proceed.wait(FOREVER)

    with open_broker(request, broker) as under_test, FaultProxy(url.host or "", url.port or 0) as proxy:
        harness = ConsumerHarness(under_test, engine)
        affected = harness.recording_consumer(database=proxy.through(postgres_url), lease=FOREVER)
        healthy = harness.recording_consumer(affected.name, lease=FOREVER)
        for consumer in (affected, healthy):
            consumer.on("export.requested")(export)

        def send_to_many_keys() -> None:
            harness.send(*[harness.message(next(numbers), key=f"k{key}") for key in range(20)])

        harness.send(harness.message(event_type="export.requested", key="export"))
        with affected.start() as running:
            try:
                running.wait_until(lambda: runs, WAIT)
                proxy.refuse()
                send_to_many_keys()
                with healthy.start():
                    running.wait_until(lambda: healthy.stats.applied == 20, WAIT)
                proxy.heal()
                send_to_many_keys()
                running.wait_until(lambda: affected.stats.applied == 20 and affected.health().ready, WAIT)
            finally:
                proceed.set()
            running.wait_until(lambda: harness.inbox_count(affected) == 41, WAIT)
    assert sorted(map(int, harness.notes()), key=lambda n: n % 20) == sorted(range(40), key=lambda n: n % 20)
    assert (len(runs), affected.stats.retried, affected.stats.dead) == (1, 0, 0)
