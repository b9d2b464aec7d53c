"""The webhook receiver of a soak test. It runs in the processes that would otherwise run a consumer."""

import socket
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from pillarbox import faultpoints
from pillarbox.db.connections.engines import Timeouts, relay_engine
from pillarbox.inbox import WebhookReceiver
from pillarbox.text.logs import get_logger
from pillarbox_lab.processes.child import LabConnection, Task
from pillarbox_lab.soak.handlers import apply_event


class SharedPortServer(ThreadingHTTPServer):
    """Several processes listen on one port, as they do behind a load balancer."""

    request_queue_size = 256

    def server_bind(self) -> None:
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        super().server_bind()


def serve(task: Task, lab: LabConnection) -> None:
    receiver = WebhookReceiver(task["consumer"], task["options"]["secret"])
    engine = relay_engine(task["consumers_url"], pool_size=8, timeouts=Timeouts(statement=10))

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def handle(self) -> None:
            with suppress(OSError):
                super().handle()

        def do_POST(self) -> None:
            body, status = self.rfile.read(int(self.headers["content-length"])), 204
            faultpoints.reach("consumer.received")
            try:
                with engine.begin() as connection:
                    if webhook := receiver.receive(connection, self.headers, body):
                        apply_event(connection, receiver.consumer, webhook.id)
                        faultpoints.reach("consumer.after-handler")
                faultpoints.reach("consumer.after-commit")
            except Exception as error:  # noqa: BLE001 - A web framework also answers every exception with 500.
                get_logger("pillarbox_lab").warning("A request failed: %.300r", error)
                status = 500
            self.wfile.write(b"HTTP/1.1 %d X\r\ncontent-length: 0\r\n\r\n" % status)
            faultpoints.reach("consumer.after-ack")

        def log_message(self, *_: Any) -> None: ...

    with SharedPortServer(("127.0.0.1", task["options"]["port"]), Handler) as server:
        lab.on_stop_request(server.shutdown)
        server.serve_forever(0.1)
