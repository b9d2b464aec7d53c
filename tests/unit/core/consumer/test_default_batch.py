"""A batch handler gets batches without any setting, and does not change the transactions of other event types."""

from collections import Counter
from pathlib import Path

import pytest
from sqlalchemy.orm import Session

from pillarbox import ConsumerSettings, Event, Pillarbox, Received, relay_for, sqlite_engine
from pillarbox.core.consumer.settings import DEFAULT_BATCH, broker_prefetch


def publish(folder: Path, event_types: list[str]) -> Pillarbox:
    engine = sqlite_engine(f"sqlite:///{folder}/shop.db")
    app = Pillarbox(engine, broker="database")
    app.install()
    with engine.begin() as connection:
        app.add_all(connection, [Event({}, type=name, key=str(n)) for n, name in enumerate(event_types)], to="orders")
    relay_for(engine, "database").run(until_empty=True)
    return app


@pytest.mark.parametrize(
    ("batch", "atomic", "largest"), [(None, True, range(11, 101)), (None, False, range(11, 101)), (1, True, [1])]
)
def test_a_batch_handler_gets_the_waiting_events_together(
    tmp_path: Path, batch: int | None, atomic: bool, largest: range
) -> None:
    app, sizes = publish(tmp_path, ["sold"] * 150), list[int]()
    consumer = app.consumer("sales", sources=["orders"], settings=ConsumerSettings(batch=batch))
    consumer.on_batch("sold", atomic=atomic)(lambda events: sizes.append(len(events)))
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.applied == 150, 60)
    assert max(sizes) in largest


@pytest.mark.parametrize(("batch", "is_shared"), [(None, False), (100, True)])
def test_other_types_share_a_transaction_only_on_request(tmp_path: Path, batch: int | None, is_shared: bool) -> None:
    app, calls, sizes = publish(tmp_path, ["sold", "paid"] * 20), Counter[object](), list[int]()
    consumer = app.consumer("sales", sources=["orders"], settings=ConsumerSettings(batch=batch))

    @consumer.on("paid")
    def pay(event: Received, session: Session) -> None:
        calls[session.connection().get_transaction()] += 1

    @consumer.on_batch("sold")
    def sell(events: list[Received], session: Session) -> None:
        calls[session.connection().get_transaction()] += 1
        sizes.append(len(events))

    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.applied == 40, 60)
    assert max(sizes) > 1
    assert (max(calls.values()) > 1) == is_shared


def test_the_default_batch_does_not_multiply_the_prefetch_of_many_workers() -> None:
    assert broker_prefetch(ConsumerSettings(), workers=100, batch=1) == 400
    assert broker_prefetch(ConsumerSettings(), workers=100, batch=DEFAULT_BATCH) == 2_000
    assert broker_prefetch(ConsumerSettings(batch=100), workers=100, batch=100) == 40_000
