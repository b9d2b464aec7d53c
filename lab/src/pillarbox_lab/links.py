"""Put a proxy between the processes of a test and a server, so that the lab can break the connection.

A *link* is such a proxy. If no proxy can be used, the functions yield `NotVisible`, which contains the reason.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Protocol

from pillarbox_lab.kafka.proxies import KafkaProxies, open_kafka_proxies
from pillarbox_lab.model import NotVisible
from pillarbox_lab.ports import Address
from pillarbox_lab.proxy import FaultProxy
from pillarbox_lab.sandboxes import DatabaseSandbox

Link = FaultProxy | KafkaProxies

_KAFKA_PROXY_LOCK: Final = threading.Lock()  # Kafka advertises fixed ports, so only one test can use them at a time


class ProxiedBroker(Protocol):
    """The part of `BrokerSandbox` that a proxy needs."""

    @property
    def name(self) -> str: ...

    @property
    def address(self) -> Address | None: ...

    def url_through_proxy(self, port: int) -> str | NotVisible: ...


@contextmanager
def open_database_link(database: DatabaseSandbox, url: str) -> Iterator[tuple[Link, str] | NotVisible]:
    """Yield a proxy for the database and a URL that connects through it, or the reason why there can be no proxy."""
    if database.address is None:
        yield NotVisible("SQLite does not use the network")
        return
    with FaultProxy(*database.address) as proxy:
        yield proxy, database.url_through_proxy(url, proxy.port)


@contextmanager
def open_broker_link(broker: ProxiedBroker, via: str | None) -> Iterator[tuple[Link, str] | NotVisible]:
    """Yield a proxy for the broker and a URL that connects through it, or the reason why there can be no proxy.

    `via` is the value of `--kafka-address-map`, or None. It gives two addresses for each Kafka broker: the one that
    the broker advertises, where the proxy listens, and the one to which the proxy forwards.
    """
    if via is not None and broker.name == "kafka":
        with _KAFKA_PROXY_LOCK, open_kafka_proxies(via) as link:
            yield link, link.url
    elif broker.address is None:
        reason = broker.url_through_proxy(port=0)  # The call only fetches the reason, so the port is unused.
        assert isinstance(reason, NotVisible)
        yield reason
    else:
        with FaultProxy(*broker.address) as proxy:
            url = broker.url_through_proxy(proxy.port)
            yield url if isinstance(url, NotVisible) else (proxy, url)
