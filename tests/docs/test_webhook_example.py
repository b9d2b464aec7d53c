"""The webhook publisher in the documentation, run by a relay against a real HTTP server."""

import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

from pillarbox import Event, Outbox, install, relay_for, sqlite_engine
from services.waiting import wait_until
from tests.support.docs.code_blocks import blocks
from tests.support.outbox.state_query import DELIVERIES
from tests.support.paths import ROOT


class Endpoint(BaseHTTPRequestHandler):
    """Responds with the status in the path. ``/drop`` closes the connection without a response."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        if self.path != "/drop":
            self.send_response(int(self.path[1:]))
            self.end_headers()

    def log_message(self, *_: Any) -> None: ...


@pytest.fixture
def address(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with ThreadingHTTPServer(("127.0.0.1", 0), Endpoint) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_only_events_that_the_endpoint_accepted_are_marked_as_sent(sqlite_url: str, address: str) -> None:
    example: dict[str, Any] = {}
    exec(dict(blocks(ROOT / "docs" / "reference" / "custom-broker.md"))["file: webhook.py"], example)
    engine = sqlite_engine(sqlite_url)
    install(engine)

    def statuses() -> dict[str, str]:
        with engine.connect() as connection:
            return {
                row[0]: row[1]
                for row in connection.exec_driver_sql(
                    f"SELECT destination, status FROM {DELIVERIES} JOIN pillarbox_event USING (id)"
                )
            }

    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        failing = [f"{address}/{path}" for path in (500, 503, 404, 302, "drop")]
        failing.append(f"http://127.0.0.1:{not_listening.getsockname()[1]}/")
        expected = dict.fromkeys(failing, "RETRY") | {"orders": "DEAD", f"{address}/204": "SENT"}
        with engine.begin() as connection:
            for destination in expected:
                Outbox().add(connection, Event({}, type="order.paid"), to=destination)
        with relay_for(sqlite_url, example["Webhook"]()).running():
            wait_until(lambda: statuses() == expected)
    engine.dispose()
