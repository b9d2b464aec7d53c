"""A fake payment provider. It runs in its own process, so it remembers every charge when its clients are killed.

``POST /charges {"reference", "amount"}`` and ``POST /refunds {"charge"}`` take an ``Idempotency-Key`` header. With
``--idempotent``, a repeated key returns the first entry. ``GET /charges[?reference=]`` and ``GET /refunds`` list them.

These flags in the request body simulate failures:

* ``hold``: charge, but do not respond until the client has disconnected.
* ``refuse``: decline permanently (402).
* ``fail``: charge, but respond with 500.
* ``busy``: respond with 503 without charging.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, quote, urlsplit

from tests.support.paths import ROOT

HOLD_TIMEOUT = 30.0


class Ledger:
    """The charges and refunds, in the order of their arrival."""

    def __init__(self, *, idempotent: bool) -> None:
        self.lock = threading.Lock()
        self._idempotent = idempotent
        self._by_key: dict[tuple[str, str], dict[str, Any]] = {}
        self.entries: dict[str, list[dict[str, Any]]] = {"/charges": [], "/refunds": []}

    def record(self, path: str, key: str, order: dict[str, Any]) -> dict[str, Any]:
        with self.lock:
            known = self._by_key.get((path, key))
            if known is not None and self._idempotent:
                return known
            entry = {"id": len(self.entries[path]) + 1, "key": key, **order}
            self.entries[path].append(entry)
            self._by_key[path, key] = entry
            return entry


class PaymentHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    ledger: Ledger

    def do_POST(self) -> None:
        order = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        flags = {name: order.pop(name, False) for name in ("hold", "refuse", "fail", "busy")}
        if flags["refuse"] or flags["busy"]:
            return self._respond(402 if flags["refuse"] else 503, {"error": "no"})
        entry = self.ledger.record(self.path, self.headers["Idempotency-Key"], order)
        if flags["hold"]:
            self.connection.settimeout(HOLD_TIMEOUT)
            self.connection.recv(1)  # returns when the client is gone
            self.close_connection = True
            return None
        return self._respond(500 if flags["fail"] else 200, entry)

    def do_GET(self) -> None:
        address = urlsplit(self.path)
        references = parse_qs(address.query).get("reference")
        with self.ledger.lock:
            entries = [
                entry
                for entry in self.ledger.entries[address.path]
                if not references or entry.get("reference") in references
            ]
        self._respond(200, entries)

    def _respond(self, status: int, body: object) -> None:
        data = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        """Suppress the request log."""


class Bank:
    """A client for the payment provider."""

    def __init__(self, url: str) -> None:
        self.url = url

    def charge(self, reference: str, key: str, **flags: bool) -> dict[str, Any]:
        return self._post("/charges", {"reference": reference, "amount": 17, **flags}, key)

    def refund(self, charge: int, key: str, **flags: bool) -> dict[str, Any]:
        return self._post("/refunds", {"charge": charge, **flags}, key)

    def charges(self, reference: str) -> list[dict[str, Any]]:
        return self._get(f"/charges?reference={quote(reference)}")

    def find(self, reference: str) -> dict[str, Any] | None:
        """Return the first charge with this reference, if any."""
        return next(iter(self.charges(reference)), None)

    def refunds(self, charge: int) -> list[dict[str, Any]]:
        return [entry for entry in self._get("/refunds") if entry["charge"] == charge]

    def _post(self, path: str, order: dict[str, Any], key: str) -> dict[str, Any]:
        headers = {"Idempotency-Key": key, "Content-Type": "application/json"}
        request = urllib.request.Request(self.url + path, json.dumps(order).encode(), headers)
        with urllib.request.urlopen(request, timeout=HOLD_TIMEOUT) as response:
            result: dict[str, Any] = json.load(response)
        return result

    def _get(self, path: str) -> list[dict[str, Any]]:
        with urllib.request.urlopen(self.url + path, timeout=10) as response:
            result: list[dict[str, Any]] = json.load(response)
        return result


@contextmanager
def payment_server(*, idempotent: bool) -> Iterator[Bank]:
    """Run the provider in a child process for the duration of the block."""
    command = [sys.executable, "-m", "tests.support.servers.payment_server", *(["--idempotent"] if idempotent else [])]
    process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        yield Bank(f"http://127.0.0.1:{int(process.stdout.readline())}")
    finally:
        process.kill()
        process.wait(10)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--idempotent", action="store_true")
    PaymentHandler.ledger = Ledger(idempotent=parser.parse_args().idempotent)
    server = ThreadingHTTPServer(("127.0.0.1", 0), PaymentHandler)
    print(server.server_address[1], flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
