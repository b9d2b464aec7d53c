"""A proxy for a Kafka cluster that sends requests for a group's offsets to a broker that is not its coordinator.

The broker answers NOT_COORDINATOR, as it does after a leader election. Other clients of the cluster notice nothing.
"""

import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from socketserver import StreamRequestHandler, ThreadingTCPServer

from confluent_kafka.admin import AdminClient

_OFFSET_FETCH = 9

Address = tuple[str, int]


@contextmanager
def misroute_offset_requests(admin: AdminClient, group: str) -> Iterator[str]:
    """Yield the proxy's URL. The brokers must advertise addresses on this machine."""
    brokers = [(broker.host, broker.port) for broker in admin.list_topics(timeout=30).brokers.values()]
    proxy_ports: dict[Address, int] = {}
    targets: dict[object, Address] = {}

    class Handler(StreamRequestHandler):
        def handle(self) -> None:
            target = targets[self.server]
            wrong_target = next(broker for broker in brokers if broker != target)
            with suppress(ConnectionError):  # A client may disconnect before it has its response.
                while size := self.rfile.read(4):
                    request = self.rfile.read(int.from_bytes(size))
                    is_misrouted = int.from_bytes(request[:2]) == _OFFSET_FETCH and group.encode() in request
                    response = _send(wrong_target if is_misrouted else target, size + request)
                    self.wfile.write(_replace_ports(response, proxy_ports))

    with ExitStack() as stack:
        for broker in brokers:
            server = stack.enter_context(ThreadingTCPServer(("127.0.0.1", 0), Handler))
            server.daemon_threads = True
            targets[server] = broker
            proxy_ports[broker] = server.server_address[1]
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            stack.callback(server.shutdown)

        yield f"kafka://127.0.0.1:{proxy_ports[brokers[0]]}"


def _send(broker: Address, request: bytes) -> bytes:
    with socket.create_connection(broker, 60) as connection, connection.makefile("rb") as responses:
        connection.sendall(request)
        size = responses.read(4)
        return size + responses.read(int.from_bytes(size))


def _replace_ports(response: bytes, proxy_ports: dict[Address, int]) -> bytes:
    """Advertise the proxy instead of the brokers. In every response, a port directly follows its host."""
    for (host, port), proxy_port in proxy_ports.items():
        response = response.replace(host.encode() + port.to_bytes(4), host.encode() + proxy_port.to_bytes(4))
    return response
