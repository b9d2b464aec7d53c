"""A simulated SMS gateway that, like a real provider, sends one text per idempotency key."""

import sqlite3
import time
from contextlib import closing
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import urlsplit

import msgspec

from .. import settings
from ..events import SmsRequested
from . import simulation


def deliver(phone: sqlite3.Connection, key: str, body: bytes) -> HTTPStatus:
    """Deliver the text unless the key was seen before. Reject a known key that has a different body."""
    sms = msgspec.json.decode(body, type=SmsRequested)
    now = time.time()
    with phone:
        ((calls, first),) = phone.execute(
            "INSERT INTO texts (key, body, text, calls, at) VALUES (?, ?, ?, 1, ?)"
            " ON CONFLICT (key) DO UPDATE SET calls = calls + 1 RETURNING calls, body",
            (key, body, sms.text, now),
        )
        if calls > 1:
            return HTTPStatus.OK if first == body else HTTPStatus.UNPROCESSABLE_ENTITY

        rows = [(event_id, key, now) for event_id in sms.about]
        phone.executemany("INSERT INTO notified (id, key, at) VALUES (?, ?, ?)", rows)

    return HTTPStatus.CREATED


class Gateway(BaseHTTPRequestHandler):
    """Handles ``POST /`` with an ``Idempotency-Key`` header."""

    timeout = 5

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        with closing(simulation.connect()) as phone:
            status = deliver(phone, self.headers["Idempotency-Key"], body)
            self.send_response(status)
        self.end_headers()


if __name__ == "__main__":
    HTTPServer(("127.0.0.1", urlsplit(settings.sms()).port or 80), Gateway).serve_forever()
