"""What the processes of a cell do: an application that serves requests, a relay, a consumer."""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from pillarbox import __version__
from pillarbox.brokers.publishing import Outcome, Publisher, Unknown
from pillarbox.brokers.registry import make_publisher
from pillarbox.cdc.store import ModeSwitchingStore
from pillarbox.db.engines import relay_engine, sqlite_engine
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox.faultpoints import reach
from pillarbox.outbox import Outbox
from pillarbox.relay import RelaySettings
from pillarbox.relay.loop import RelayLoop
from pillarbox.relay.store import ReadResult
from pillarbox.relay_factory import new_relay_id
from pillarbox.retry import RetryPolicy
from pillarbox_lab.alarms import Alarm, plain_engine
from pillarbox_lab.clients import open_sender
from pillarbox_lab.consumers import WAY, Consuming
from pillarbox_lab.processes.child import InjectedError, LabConnection, Role, Task, event_context
from pillarbox_lab.strategies import RUNNABLE
from pillarbox_lab.strategies.strategy import Shop

RETRY: Final = RetryPolicy(base=0.2, cap=1.0, max_attempts=50)
"""So that what a fault has met is sent again while one waits for it; no event is given up."""


def application(task: Task, lab: LabConnection) -> None:
    """Serve the requests that the lab hands out, one at a time; the last ones may come together."""
    strategy, url = RUNNABLE[task["strategy"]], task["shop_url"]
    destination = Destination(*task["destination"])
    if strategy.needs_relay:
        # SQLite with transactions that are what they say is what the outbox's documentation tells its users to take.
        engine = sqlite_engine(url) if url.startswith("sqlite") else plain_engine(url)
        shop = Shop(engine, destination, outbox=Outbox(bind=engine))
    else:
        transactional_id = task["transactional_id"] if strategy.transactional else None
        shop = Shop(plain_engine(url), destination, open_sender(task["broker_url"], destination, transactional_id))
    if strategy.check_back is not None:
        sender: Any = shop.sender
        sender.check_back = partial(strategy.check_back, shop)

    def serve(given: Mapping[str, Any]) -> None:
        alarm = Alarm(**given)
        with event_context(alarm.event_id):
            try:
                strategy.program(shop, alarm)
            except Exception as error:  # noqa: BLE001 - a request that fails is answered so, and the next one served
                logging.warning("the request has failed: %r", error)  # shown if the cell cannot be finished
                lab.report("application.failed", error=f"{type(error).__name__}: {error}"[:300])

    while (order := lab.pause("application.ready")).get("alarm") is not None:
        serve(order["alarm"])
    if together := order.get("together"):
        with ThreadPoolExecutor(len(together)) as pool:
            list(pool.map(serve, together))
    if shop.sender is not None:
        shop.sender.close()
    shop.engine.dispose()


def relay(task: Task, lab: LabConnection) -> None:
    """The product's relay, until it is told to end; or the ``command`` that takes its place."""
    if "command" in task:
        os.execvp(task["command"][0], task["command"])
    settings = RelaySettings(**task["settings"], poll_max=0.05, due_interval=0.1, probe_interval=0.2, retry=RETRY)
    publisher = make_publisher(task["broker_url"], deadline=settings.broker_deadline)
    if "relay.stored" in task["pause_at"]:
        publisher = _LosesAcknowledgements(publisher)
    engine, host = relay_engine(task["shop_url"]), socket.gethostname()
    kind = _CaughtUp if task["pause_at"] else ModeSwitchingStore
    store = kind(engine, relay_id=new_relay_id(), lease=settings.lease, host=host, version=__version__)
    working = RelayLoop(store, publisher, settings, transaction_log=store)
    lab.on_stop_request(working.stop)
    working.run()


class _CaughtUp(ModeSwitchingStore):
    """Reads the log to its end before each batch, so that a fault meets all events that wait, as with polling."""

    def read(self, *asked: Any, **named: Any) -> ReadResult:
        self.is_drained()
        return super().read(*asked, **named)


class _LosesAcknowledgements:
    """A publisher that discards the broker's acknowledgements when the lab injects a fault at ``relay.stored``.

    Used where no proxy can drop them on the network. It has no ``begin`` method, so the relay sends every batch
    through ``publish``, even to brokers whose publishers can pipeline batches.
    """

    def __init__(self, publisher: Publisher) -> None:
        self._publisher = publisher
        self.capabilities = publisher.capabilities

    def open(self) -> None:
        self._publisher.open()

    def close(self) -> None:
        self._publisher.close()

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        outcomes = self._publisher.publish(messages, unordered)
        try:
            reach("relay.stored")
        except InjectedError as lost:
            return [Unknown(str(lost), destination_healthy=False) for _ in outcomes]
        return outcomes


def consumer(task: Task, lab: LabConnection) -> None:
    """One way of consuming, until it is told to end."""
    WAY[task["way"]].run(Consuming(**task["consuming"]), lab)


ROLES: Final[Mapping[str, Role]] = {"application": application, "relay": relay, "consumer": consumer}
