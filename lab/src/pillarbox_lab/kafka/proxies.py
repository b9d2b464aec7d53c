"""TCP proxies that inject network faults in front of all brokers of a Kafka cluster.

A Kafka client gets the addresses of all brokers from the first one, and then connects to them directly. A client
therefore uses a proxy only if the broker advertises the proxy's address. To leave other clients unaffected, give each
broker an additional listener that advertises this address:

    listeners=PLAINTEXT://:9092,LAB://127.0.0.1:9192
    advertised.listeners=PLAINTEXT://broker1:9092,LAB://127.0.0.1:9292
    listener.security.protocol.map=PLAINTEXT:PLAINTEXT,LAB:PLAINTEXT,CONTROLLER:PLAINTEXT

With the mapping ``127.0.0.1:9292=127.0.0.1:9192``, the lab's proxy listens on port 9292 and forwards to port 9192.
The option ``--kafka-address-map`` lists one such mapping per broker. The `mapping` parameters below hold its value.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Final

from pillarbox.errors import ConfigError, ListenError
from pillarbox_lab.errors import LabError
from pillarbox_lab.ports import Address
from pillarbox_lab.proxy import FaultProxy

SETUP_HINT: Final = (
    "Give each broker a listener that advertises a port on this machine, and list all of them with "
    "--kafka-address-map ADVERTISED=REAL,… (docs/reference/testing.md#kafka-through-the-proxy)."
)
_LOCAL_HOSTS = ("127.0.0.1", "localhost")
_METADATA_TIMEOUT = 10.0  # seconds


@dataclass(frozen=True, slots=True)
class ProxyRoute:
    """The addresses for one broker. The proxy listens on ``advertised`` and forwards to the broker at ``real``."""

    advertised: Address
    real: Address


def parse_proxy_routes(mapping: str) -> tuple[ProxyRoute, ...]:
    """Parse comma-separated ``advertised=real`` pairs, one per broker, or raise ConfigError (PB-001).

    >>> [route.real.port for route in parse_proxy_routes("127.0.0.1:9292=10.0.0.5:9192, localhost:9293=10.0.0.6:9192")]
    [9192, 9192]
    """
    routes = tuple(_parse_route(part.strip()) for part in mapping.split(",") if part.strip())
    if not routes or len({route.advertised.port for route in routes}) < len(routes):
        raise ConfigError(f"kafka_address_map lists no broker, or lists a port twice: {mapping!r}.", fix=SETUP_HINT)
    return routes


def proxy_unavailable_reason(mapping: str) -> str | None:
    """Return why the proxies cannot be used right now, or None if every broker's real address is reachable.

    A common reason is that the brokers have not been restarted since the listener was configured.
    """
    for route in parse_proxy_routes(mapping):
        try:
            socket.create_connection((route.real.host, route.real.port), timeout=2).close()
        except OSError as error:
            return f"no broker listens on {_format_address(route.real)} ({error}); was it restarted with that listener?"
    return None


def _for_all_proxies(method: Callable[[FaultProxy], None]) -> Callable[[KafkaProxies], None]:
    def call_all(kafka_proxies: KafkaProxies) -> None:
        for proxy in kafka_proxies.proxies:
            method(proxy)

    return call_all


class KafkaProxies:
    """The proxies of all brokers, with the interface of one FaultProxy.

    A client that connects to ``bootstrap`` or ``url`` goes through the proxies.
    """

    def __init__(self, routes: Sequence[ProxyRoute], proxies: Sequence[FaultProxy]) -> None:
        self.routes = tuple(routes)
        self.proxies = tuple(proxies)
        self.bootstrap: str = ",".join(_format_address(route.advertised) for route in routes)
        # By default, a client connects to a partition's leader on its first send. While the proxies drop responses, it
        # cannot connect, so the message would never reach the broker. This option connects to all brokers up front.
        self.url = f"kafka://{self.bootstrap}?enable.sparse.connections=false"

    @property
    def lost(self) -> int:
        """The total number of response bytes that the proxies have dropped."""
        return sum(proxy.lost for proxy in self.proxies)

    cut = _for_all_proxies(FaultProxy.cut)
    drop_responses = _for_all_proxies(FaultProxy.drop_responses)
    drop_packets = _for_all_proxies(FaultProxy.drop_packets)
    freeze = _for_all_proxies(FaultProxy.freeze)
    thaw = _for_all_proxies(FaultProxy.thaw)
    refuse = _for_all_proxies(FaultProxy.refuse)
    half_open = _for_all_proxies(FaultProxy.half_open)
    heal = _for_all_proxies(FaultProxy.heal)


@contextmanager
def open_kafka_proxies(mapping: str) -> Iterator[KafkaProxies]:
    """Start a proxy for each broker in ``mapping``, and check that clients cannot bypass the proxies.

    `parse_proxy_routes` describes the format of ``mapping``. The advertised ports are fixed, so only one caller at a
    time can use the proxies of a cluster.

    Raises:
        LabError: A broker does not respond through its proxy, or advertises an address that is not a proxy's (PB-100).
    """
    routes = parse_proxy_routes(mapping)
    with ExitStack() as stack:
        proxies = [stack.enter_context(_start_proxy(route)) for route in routes]
        kafka_proxies = KafkaProxies(routes, proxies)
        _check_advertised_addresses(kafka_proxies)
        yield kafka_proxies


def _start_proxy(route: ProxyRoute) -> FaultProxy:
    try:
        return FaultProxy(route.real.host, route.real.port, listen_on=route.advertised.port)
    except ListenError as error:
        raise LabError(f"{error.message} A Kafka broker advertises this port. Is another lab running?") from error


def _check_advertised_addresses(kafka_proxies: KafkaProxies) -> None:
    from confluent_kafka import KafkaException
    from confluent_kafka.admin import AdminClient

    proxy_ports = {route.advertised.port for route in kafka_proxies.routes}
    for route in kafka_proxies.routes:
        client = AdminClient({"bootstrap.servers": _format_address(route.advertised), "log_level": 0})
        try:
            brokers = client.list_topics(timeout=_METADATA_TIMEOUT).brokers.values()
        except KafkaException as error:
            address = _format_address(route.real)
            raise LabError(f"No broker responds at {address} through the proxy: {error}.", fix=SETUP_HINT) from error

        for broker in brokers:
            if broker.host not in _LOCAL_HOSTS or broker.port not in proxy_ports:
                raise LabError(
                    f"Broker {broker.id} advertises {broker.host}:{broker.port}, which is not a proxy's address. "
                    "Clients would bypass the proxies.",
                    fix=SETUP_HINT,
                )


def _parse_route(text: str) -> ProxyRoute:
    advertised, equals, real = text.partition("=")
    if not equals:
        raise ConfigError(f"kafka_address_map expects ADVERTISED=REAL, got {text!r}.", fix=SETUP_HINT)

    route = ProxyRoute(_parse_address(advertised), _parse_address(real))
    if route.advertised.host not in _LOCAL_HOSTS:
        raise ConfigError(
            f"The proxy listens on 127.0.0.1, so a broker cannot advertise {advertised!r}.", fix=SETUP_HINT
        )

    return route


def _parse_address(text: str) -> Address:
    host, _, port = text.strip().rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) < 65_536:
        raise ConfigError(f"kafka_address_map expects host:port, got {text!r}.", fix=SETUP_HINT)
    return Address(host.strip("[]"), int(port))


def _format_address(address: Address) -> str:
    return f"{address.host}:{address.port}"
