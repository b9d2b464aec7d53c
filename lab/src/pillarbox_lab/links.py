"""The ways from a cell's processes to its servers, as links that can be broken."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from pillarbox.testing.proxy import FaultProxy
from pillarbox_lab.kafka.proxies import KafkaVia, kafka_via
from pillarbox_lab.model import NotVisible
from pillarbox_lab.sandboxes import BrokerSandbox, DatabaseSandbox

Link = FaultProxy | KafkaVia

_ALONE: Final = threading.Lock()  # the ports that Kafka's brokers advertise are fixed: one cell has them at a time


@contextmanager
def database_link(database: DatabaseSandbox, url: str) -> Iterator[tuple[Link, str] | NotVisible]:
    """The link, and ``url`` through it; or why there is none."""
    if database.address is None:
        yield NotVisible("a file, no network")
        return
    with FaultProxy(*database.address) as proxy:
        yield proxy, database.url_through_proxy(url, proxy.port)


@contextmanager
def broker_link(broker: BrokerSandbox, via: str | None) -> Iterator[tuple[Link, str] | NotVisible]:
    """The link, and the broker's URL through it; or why there is none. ``via`` is the way to Kafka's brokers, where the
    run has been told of one (:mod:`.kafka.via`)."""
    if via is not None and broker.name == "kafka":
        with _ALONE, kafka_via(via) as link:
            yield link, link.url
    elif broker.address is None:
        why = broker.url_through_proxy(0)
        assert isinstance(why, NotVisible)
        yield why
    else:
        with FaultProxy(*broker.address) as proxy:
            url = broker.url_through_proxy(proxy.port)
            yield url if isinstance(url, NotVisible) else (proxy, url)
