"""Which passwords the commands send to Kafka Connect. A small server stands in for it, and records the requests."""

import base64
import json
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest
from sqlalchemy import make_url

from pillarbox import install
from pillarbox.ops.debezium.sql.postgres import Postgres
from tests.support.cli.processes import Finished, Inline

pytestmark = pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
REFERENCE = "${file:/run/secrets/db:password}"


@dataclass
class Worker:
    """`current` is the configuration of the existing connector. The worker rejects each new one, and records it."""

    address: str = ""
    current: dict[str, str] | None = None
    received: list[dict[str, str]] = field(default_factory=list)
    logins: set[bytes] = field(default_factory=set)


@pytest.fixture
def worker(database_url: str) -> Iterator[Worker]:
    install(database_url)
    worker = Worker()

    class Handler(BaseHTTPRequestHandler):
        def respond(self, body: Any, status: int = 200) -> None:
            worker.logins.add(base64.b64decode(self.headers.get("Authorization", "").removeprefix("Basic ")))
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def do_GET(self) -> None:
            if self.path.startswith("/connector-plugins"):
                self.respond([{"class": Postgres.connector_class}])
            elif self.path.endswith("/config") and worker.current:
                self.respond(worker.current)
            else:
                self.respond({}, 404)

        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            worker.received.append(body.get("config", body))
            self.respond({"message": "recorded"}, 400)

        def do_PUT(self) -> None:
            self.do_POST()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        worker.address = f"127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield worker
        server.shutdown()


def register(inline: Inline, database_url: str, connect: str, *options: str) -> Finished:
    env = {"PILLARBOX_DATABASE": database_url, "PILLARBOX_BROKER": "kafka://127.0.0.1:9", "PILLARBOX_CONNECT": connect}
    return inline.run("debezium", "register", "--no-plugin", *options, env=env)


def test_the_databases_password_is_sent_only_on_request(inline: Inline, database_url: str, worker: Worker) -> None:
    connect = f"http://{worker.address}"
    password = make_url(database_url).password or "unchecked"  # The test server may trust every local user.
    database_url = make_url(database_url).set(password=password).render_as_string(hide_password=False)

    register(inline, database_url, connect).assert_stderr("PB-001", "--expose-password")
    worker.current = {"database.password": REFERENCE}
    register(inline, database_url, connect).assert_stderr("PB-001", "--expose-password")
    assert worker.received == []

    register(inline, database_url, connect, "--set", f"database.password={REFERENCE}")
    register(inline, database_url, connect, "--expose-password")
    worker.current = worker.received[-1]
    register(inline, database_url, connect)  # The worker has this password already.

    assert [settings["database.password"] for settings in worker.received] == [REFERENCE, password, password]


def test_the_workers_password_comes_from_a_variable_or_a_file(
    inline: Inline, database_url: str, worker: Worker
) -> None:
    file = inline.folder / "password"
    file.write_text("from%20a file\n")

    result = register(inline, database_url, f"http://admin:from%20a%20variable@{worker.address}")
    register(inline, database_url, "", "--connect", f"http://admin@{worker.address}?password_file={file}")

    assert worker.logins == {b"admin:from a variable", b"admin:from%20a file"}
    assert "PILLARBOX_CONNECT" not in result.err  # It is not reported as an unknown setting.


def test_the_variable_does_not_prevent_a_removal_without_connect(
    inline: Inline, database_url: str, worker: Worker
) -> None:
    env = {"PILLARBOX_DATABASE": database_url, "PILLARBOX_CONNECT": f"http://{worker.address}"}

    assert inline.run("debezium", "remove", "--without-connect", env=env).code == 0
    assert not worker.logins
