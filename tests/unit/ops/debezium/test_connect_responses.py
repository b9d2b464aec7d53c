"""Recorded responses of Kafka Connect 4.3 that a test cannot trigger on a real server."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from pillarbox.errors import ConnectorFailedError
from pillarbox.ops.debezium.connect import ConnectClient


def test_request_is_retried_during_a_rebalance_but_not_after_other_errors() -> None:
    rebalance = {"error_code": 500, "message": "Request cannot be completed because a rebalance is expected"}
    exists = {"error_code": 409, "message": "Connector shop already exists"}
    responses = iter(
        [(500, rebalance), (409, {}), (200, {"name": "shop"}), (500, {"message": "broken"}), (409, exists)]
    )

    class Worker(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            code, body = next(responses)
            self.send_response(code)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    with HTTPServer(("127.0.0.1", 0), Worker) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        connect = ConnectClient(f"http://127.0.0.1:{server.server_port}")
        try:
            assert connect.call("GET", "/connectors/shop/config") == {"name": "shop"}
            for problem in ("broken", "already exists"):
                with pytest.raises(ConnectorFailedError, match=problem):
                    connect.call("GET", "/connectors/shop/config")
        finally:
            server.shutdown()
