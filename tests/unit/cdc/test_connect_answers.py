"""Answers of Kafka Connect 4.3 that cannot be provoked at will, played back."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from pillarbox.cdc.debezium.connect import ConnectClient
from pillarbox.errors import ConnectorFailedError


def test_a_rebalance_is_waited_for_and_no_other_internal_error() -> None:
    rebalance = {"error_code": 500, "message": "Request cannot be completed because a rebalance is expected"}
    answers = iter([(500, rebalance), (409, {}), (200, {"name": "shop"}), (500, {"message": "broken"})])

    class Worker(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            code, body = next(answers)
            self.send_response(code)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    with HTTPServer(("127.0.0.1", 0), Worker) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        connect = ConnectClient(f"http://127.0.0.1:{server.server_port}")
        try:
            assert connect.call("GET", "/connectors/shop/config") == {"name": "shop"}
            with pytest.raises(ConnectorFailedError, match="broken"):
                connect.call("GET", "/connectors/shop/config")
        finally:
            server.shutdown()
