"""Consumers that send webhooks to a real HTTP server."""

import base64
import ssl
import subprocess
import sys
import threading
import time
import zlib
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.pool import NullPool
from standardwebhooks import Webhook, WebhookVerificationError

from pillarbox import (
    Consumer,
    ConsumerSettings,
    Event,
    FailurePolicy,
    Outbox,
    Pillarbox,
    Received,
    RetryPolicy,
    install,
    relay_for,
)
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.core.consumer.reporting.error_reporting import format_traceback
from pillarbox.errors import ConfigError, ConsumerError, RetryLaterError, WebhookFailedError
from services.waiting import wait_until
from tests.support.deadlines import FOREVER
from tests.support.frameworks.django_example import Project
from tests.support.servers.certificates import Authority
from tests.support.servers.webhook_server import SECRET, TOKEN, Request, WebhookServer, webhook_server

NEW_SECRET = "whsec_" + base64.b64encode(b"n" * 32).decode()
FORGED = b'{"type":"refund.approved","data":{"cents":999999}}'


@pytest.fixture
def server() -> Iterator[WebhookServer]:
    with webhook_server() as server:
        yield server


def make_consumer() -> Consumer:
    return Consumer("shop", database="sqlite://", broker="database", sources=["orders"])


def post(base_url: str, payload: bytes = b"1", options: Any = None, **fields: Any) -> None:
    """Call the handler of the endpoint ``shop`` on this server."""
    arguments = {"url": f"{base_url}/shop/{TOKEN}", "secret": SECRET, "timeout": FOREVER, **(options or {})}
    consumer = make_consumer()
    consumer.send_webhooks(["order.paid"], **arguments)
    (handler,) = runtime_of(consumer).handlers.for_type("order.paid")
    handler.function(Received(payload, type="order.paid", version=2, **fields))


def add(engine: Engine, to: str, event_type: str, numbers: Any, keys: int = 1) -> None:
    with engine.begin() as connection:
        Outbox().add_all(connection, [Event(n, type=event_type, key=f"k{n % keys}") for n in numbers], to=to)


def column(engine: Engine, sql: str) -> list[Any]:
    with engine.connect() as connection:
        return [*connection.exec_driver_sql(sql).scalars()]


# Consumers


@pytest.mark.matrix("once")
@pytest.mark.parametrize(
    ("database_name", "broker"), [("sqlite", "database"), ("postgres", "kafka")], indirect=["database_name"]
)
def test_an_endpoint_that_hangs_delays_no_other_and_each_gets_its_types_in_order(
    database_url: str, broker: str, server: WebhookServer, request: pytest.FixtureRequest
) -> None:
    topic, recovered, failures = "orders", threading.Event(), iter([503, 500])
    if broker == "kafka":
        broker, topic = request.getfixturevalue("kafka_url"), request.getfixturevalue("make_topic")(1)
    server.behaviors["down"] = lambda request: 204 if recovered.wait(FOREVER) else 500
    server.behaviors["up"] = lambda request: next(failures, 204) if request.data == 0 else 204
    application = Pillarbox(engine := create_engine(database_url), broker=broker)
    application.install()
    for name, types in (("down", ["paid"]), ("up", ["paid", "shipped"])):
        consumer = application.consumer(name, sources=[topic], failures=FailurePolicy(retry=RetryPolicy(base=0.05)))
        consumer.send_webhooks(types, url=f"{server.url}/{name}", secret=SECRET, timeout=FOREVER)
        consumer.ignore("internal", "shipped")
    add(engine, topic, "internal", [-1])
    add(engine, topic, "paid", range(40), keys=20)
    add(engine, topic, "shipped", [40], keys=20)
    down, up = application.consumers.values()
    with relay_for(engine, broker).running(), down.start(), up.start():
        try:
            wait_until(lambda: len(server.accepted["up"]) == 41 and len(server.requests["down"]) == 16)
        finally:
            recovered.set()
        wait_until(
            lambda: len(server.accepted["down"]) == 40 and not column(engine, "SELECT 1 FROM pillarbox_inbox_parked")
        )
    engine.dispose()
    for name, count in (("down", 40), ("up", 41)):
        numbers = [request.data for request in server.accepted[name]]
        assert sorted(numbers, key=lambda n: n % 20) == sorted(range(count), key=lambda n: n % 20)
    assert len({request.headers["webhook-id"] for request in server.requests["up"] if request.data == 0}) == 1


@pytest.mark.long
def test_a_type_that_a_rolling_deployment_adds_reaches_the_endpoint(database_url: str, server: WebhookServer) -> None:
    install(engine := create_engine(database_url), ["outbox", "inbox"])
    old, new = (Pillarbox(engine, broker="database").consumer("partner", sources=["partner"]) for _ in range(2))
    old.send_webhooks(["placed"], url=f"{server.url}/partner", secret=SECRET, timeout=FOREVER)
    new.send_webhooks(["placed", "paid"], url=f"{server.url}/partner", secret=SECRET, timeout=FOREVER)
    add(engine, "partner", "paid", range(20))
    add(engine, "partner", "placed", [20])
    with relay_for(engine, "database").running(), old.start():
        wait_until(lambda: old.stats.acknowledged == 21)
    with new.start():
        wait_until(lambda: any(request.data == 20 for request in server.accepted["partner"]))
    engine.dispose()
    assert [request.data for request in server.accepted["partner"]] == [*range(21)]


def test_an_async_engine_can_be_created_later_and_an_outage_ends_in_a_dead_letter_without_secrets(
    sqlite_url: str, server: WebhookServer, caplog: pytest.LogCaptureFixture
) -> None:
    engines, sent_in_middleware, failures = [], [], FailurePolicy(retry=RetryPolicy(base=0.05, max_attempts=2))
    consumer = Consumer("shop", database=lambda: engines[0], broker="database", sources=["orders"], failures=failures)
    consumer.send_webhooks(["paid"], url=f"{server.url}/shop/{TOKEN}", secret=SECRET, authorization=f"Bearer {TOKEN}")

    @consumer.add_middleware
    @asynccontextmanager
    async def record(call: Any) -> AsyncIterator[None]:
        yield
        sent_in_middleware.extend(request.data for request in server.accepted["shop"])

    engines.append(create_async_engine(sqlite_url.replace("sqlite:", "sqlite+aiosqlite:"), poolclass=NullPool))
    server.behaviors["shop"] = lambda request: 204 if request.data else f"{request}\r\n\r\n".encode()
    install(engine := create_engine(sqlite_url), ["outbox", "inbox"])
    add(engine, "orders", "paid", [0, 1], keys=2)
    caplog.set_level("DEBUG", "pillarbox")
    with relay_for(engine, "database").running(), consumer.start():
        wait_until(
            lambda: sent_in_middleware and column(engine, "SELECT state FROM pillarbox_inbox_parked") == ["DEAD"]
        )
    engine.dispose()
    stored = b"".join(path.read_bytes() for path in Path(engine.url.database).parent.iterdir()).decode("latin-1")
    assert (sent_in_middleware, len(server.requests["shop"])) == ([1], 3)
    for text in (stored, caplog.text):
        assert "the response is invalid" in text
        assert TOKEN not in text
        assert SECRET not in text


def test_a_shutdown_interrupts_a_request_that_hangs(sqlite_url: str, server: WebhookServer) -> None:
    disconnected = threading.Event()

    def trickle(request: Request) -> Iterator[bytes]:
        try:
            yield from endless(b"HTTP/1.1 200 X\r\nslow: ", b"x", 0.05)(request)
        finally:
            disconnected.set()

    server.behaviors["shop"] = trickle
    application = Pillarbox(engine := create_engine(sqlite_url), broker="database")
    application.install()
    consumer = application.consumer("shop", sources=["orders"], settings=ConsumerSettings(shutdown_timeout=0.2))
    consumer.send_webhooks(["paid"], url=f"{server.url}/shop", secret=SECRET, timeout=FOREVER)
    add(engine, "orders", "paid", [0])
    with relay_for(engine, "database").running(), pytest.raises(TimeoutError, match="still running"), consumer.start():
        wait_until(lambda: server.requests["shop"])
    wait_until(disconnected.is_set, 5)
    assert consumer.stats.applied == 0
    engine.dispose()


@pytest.mark.long
def test_django_sends_webhooks_outside_a_transaction(sqlite_url: str, server: WebhookServer, tmp_path: Path) -> None:
    script = f"""
from contextlib import nullcontext
from django.core.management import call_command
from django.db import connection
from pillarbox.frameworks.django import Consumer
from shop.orders import OrderPlaced, place_order

partner = Consumer("partner", sources=["orders"])
partner.send_webhooks([OrderPlaced], url="{server.url}/shop", secret="{SECRET}")
partner.add_middleware(lambda call: nullcontext(print("atomic:", connection.in_atomic_block)))
place_order(1)
call_command("pillarbox", "relay", "--until-empty")
with partner.start() as running:
    running.wait_until(lambda: running.stats.applied == 1, timeout=60)
"""
    project = Project(tmp_path, sqlite_url)
    project.migrate()
    assert "atomic: False" in project.run("-c", f"import django; django.setup(){script}")
    ((headers, body, _),) = server.requests["shop"]
    assert Webhook(SECRET).verify(body, headers)["type"] == "order.placed"


@pytest.mark.parametrize("types", [[], "order.paid", ["order.*"]])
def test_types_that_would_match_no_event_are_refused(types: Any) -> None:
    with pytest.raises(ConsumerError, match="event_types"):
        make_consumer().send_webhooks(types, url="https://a", secret=SECRET)


def test_two_endpoints_cannot_share_a_consumer() -> None:
    consumer = make_consumer()
    consumer.send_webhooks(["a"], url="https://a", secret=SECRET)
    with pytest.raises(ConsumerError, match="already has a handler"):
        consumer.send_webhooks(["b"], url="https://b", secret=SECRET)


@pytest.mark.parametrize(
    "options",
    [
        *({"url": f"{url}/{TOKEN}"} for url in ("ftp://a", "https://", "https://a:port", "https://a/ b", "http://[")),
        *({"secret": secret} for secret in ("", f"whsec_{TOKEN}", "whsec_c2hvcnQ=")),
        {"authorization": f"Bearer {TOKEN}\r\nHost: other"},
        {"authorization": TOKEN, "url": "https://user:password@a"},
        {"timeout": 0},
    ],
)
def test_invalid_arguments_are_refused_and_not_quoted(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError) as raised:
        post("https://a.invalid", options=options)
    assert TOKEN not in format_traceback(raised.value)


# Requests


def test_the_reference_library_verifies_a_request_with_the_old_and_the_new_secret(server: WebhookServer) -> None:
    options = {"secret": f"{NEW_SECRET} {SECRET}", "authorization": "Bearer abc"}
    fields = {"id": "order.17", "occurred_at": datetime(2026, 1, 2, tzinfo=UTC), "headers": {"user": "ann"}}
    post(server.url, '{"city":"Zürich"}'.encode(), options, **fields)
    ((headers, body, _),) = server.requests["shop"]
    assert (headers["webhook-id"], headers["authorization"]) == ("order%2E17", "Bearer abc")
    assert "ann" not in headers.values()
    for secret in (SECRET, NEW_SECRET):
        assert Webhook(secret).verify(body, headers) == {
            "type": "order.paid",
            "timestamp": "2026-01-02T00:00:00.000000Z",
            "schemaVersion": 2,
            "data": {"city": "Zürich"},
        }
    with pytest.raises(WebhookVerificationError):
        Webhook(base64.b64encode(b"x" * 32).decode()).verify(body, headers)


@pytest.mark.parametrize(
    ("payload", "content_type"),
    [
        (b"{}," + FORGED[1:-1], "application/json"),
        (FORGED, "text/plain"),  # The content type is not signed, so a receiver would read this body as an envelope.
        (FORGED, "x\r\nAuthorization: forged"),
        (b'"\xc3"', "application/json"),
        pytest.param(b"[" * 100_000, "application/json", id="nested"),
    ],
)
def test_a_payload_cannot_change_the_signed_envelope(server: WebhookServer, payload: bytes, content_type: str) -> None:
    post(server.url, payload, content_type=content_type)
    ((headers, body, _),) = server.requests["shop"]
    envelope = Webhook(SECRET).verify(body, headers)
    assert (envelope["type"], envelope["contentType"], "data" in envelope) == ("order.paid", content_type, False)
    assert base64.b64decode(envelope["dataBase64"]) == payload


def test_the_url_is_sent_unchanged_and_only_its_own_credentials_are_used(
    server: WebhookServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "netrc").write_text("default login ann password secret\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    post(f"{server.url}/shop/../%7e?signature=%2f%3A+")
    post(server.url.replace("//", "//user:p%40ss@"))
    plain, with_user = server.requests["shop"]
    assert (plain.target, "authorization" in plain.headers) == (f"/shop/../%7e?signature=%2f%3A+/shop/{TOKEN}", False)
    assert with_user.headers["authorization"] == "Basic " + base64.b64encode(b"user:p@ss").decode()


@pytest.mark.long
def test_sentry_neither_records_the_url_nor_adds_headers(server: WebhookServer) -> None:
    script = "import sentry_sdk; from tests.integration.core.consumer.test_webhooks import post;"
    script += f"sentry_sdk.init(before_breadcrumb=print); post({server.url!r})"
    assert TOKEN not in subprocess.check_output([sys.executable, "-c", script], text=True, timeout=100)
    assert "sentry-trace" not in server.requests["shop"][0].headers


def test_https_uses_a_tunnel_through_the_proxy_and_verifies_the_certificate(
    tmp_path: Path, server: WebhookServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority, context = Authority(tmp_path / "tls"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue("server", "hooks.invalid")
    context.load_cert_chain(tmp_path / "tls/server.pem", tmp_path / "tls/server.key")
    monkeypatch.setenv("https_proxy", server.url.replace("//", "//user:p%40ss@"))
    with webhook_server(context) as partner:
        url = f"https://hooks.invalid:{partner.server_port}"
        with pytest.raises(WebhookFailedError, match="CERTIFICATE_VERIFY_FAILED"):
            post(url)
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.ca))
        post(url)
        server.behaviors["CONNECT"] = lambda request: 407
        with pytest.raises(WebhookFailedError, match="the proxy responded with HTTP 407"):
            post(url)
    assert server.requests["CONNECT"][0].headers["proxy-authorization"] == "Basic dXNlcjpwQHNz"
    assert ["proxy-authorization" in request.headers for request in partner.requests["shop"]] == [False]


def test_http_uses_the_proxy_unless_the_host_is_exempt(server: WebhookServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", server.url)
    monkeypatch.setenv("no_proxy", "127.0.0.2")
    post("http://hooks.invalid")
    post(server.url)
    with pytest.raises(WebhookFailedError, match=r"Cannot connect to host 127\.0\.0\.2:1"):
        post("http://127.0.0.2:1")
    targets = [request.target for request in server.requests["shop"]]
    assert targets == [f"http://hooks.invalid/shop/{TOKEN}", f"/shop/{TOKEN}"]
    monkeypatch.setenv("http_proxy", "socks5://proxy.invalid")
    with pytest.raises(ConfigError, match="HTTP_PROXY"):
        post("http://hooks.invalid")


# Responses


def endless(start: bytes, piece: bytes, pause: float = 0) -> Callable[[Request], Iterator[bytes]]:
    def respond(request: Request) -> Iterator[bytes]:
        yield start
        while True:  # until the client disconnects
            yield piece
            time.sleep(pause)

    return respond


@pytest.mark.parametrize(
    "behavior",
    [
        endless(b"HTTP/1.1 200 X\r\n\r\n", b"x" * 9_000),
        endless(b"HTTP/1.1 200 X\r\n\r\n", b"x", 0.05),
        endless(b"HTTP/1.1 200 X\r\ncontent-encoding: deflate\r\n\r\n", zlib.compress(bytes(1_000_000))),
    ],
    ids=["endless", "trickling", "compressed"],
)
def test_the_body_of_a_response_does_not_matter(server: WebhookServer, behavior: Any) -> None:
    server.behaviors["shop"] = behavior
    post(server.url)


@pytest.mark.parametrize(
    ("behavior", "problem"),
    [
        (endless(b"HTTP/1.1 200 X\r\n", b"a: b\r\n" * 500), "invalid or too long"),
        (endless(b"HTTP/1.1 200 X\r\nslow: ", b"x", 0.02), "no response within 0.5 s"),
        (endless(b"", b"HTTP/1.1 103 X\r\n\r\n" * 99, 0.001), "no response within 0.5 s"),
        (lambda request: b"", "ServerDisconnectedError"),
        (lambda request: f"HTTP/1.1 404 {TOKEN}\r\n\r\n{TOKEN}".encode(), "HTTP 404 Not Found"),
        (lambda request: b"HTTP/1.1 307 X\r\nlocation: /other\r\n\r\n", "redirects are not followed"),
    ],
)
def test_a_failure_is_described_without_the_response(server: WebhookServer, behavior: Any, problem: str) -> None:
    server.behaviors["shop"] = behavior
    with pytest.raises(WebhookFailedError, match=problem) as raised:
        post(server.url, options={"timeout": 0.5 if "0.5 s" in problem else FOREVER})
    assert TOKEN not in format_traceback(raised.value)
    assert not server.requests["other"]


def test_retry_after_delays_the_next_attempt(server: WebhookServer) -> None:
    server.behaviors["shop"] = lambda request: b"HTTP/1.1 429 X\r\nretry-after: 120\r\n\r\n"
    with pytest.raises(RetryLaterError, match="HTTP 429") as raised:
        post(server.url)
    assert raised.value.seconds == 120


def test_an_operator_can_change_the_default_number_of_workers() -> None:
    consumer = make_consumer()
    consumer.send_webhooks(["order.paid"], url="https://partner.example", secret=SECRET)
    assert runtime_of(consumer).load_config().settings.workers == 16
    assert runtime_of(consumer).load_config(flags={"consumer.workers": 40}).settings.workers == 40
