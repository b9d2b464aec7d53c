"""The webhook publisher against a real HTTP server: signatures, statuses, hostile responses and untrusted events."""

import base64
import json
import resource
import socket
import ssl
import subprocess
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from email.utils import formatdate
from pathlib import Path
from typing import Any

import pytest
from standardwebhooks import Webhook, WebhookVerificationError

from pillarbox.brokers import Confirmed, Outcome, Unavailable, Unknown, Withheld
from pillarbox.brokers.webhooks import health, http
from pillarbox.brokers.webhooks.publisher import WebhookPublisher
from pillarbox.config import Config
from pillarbox.errors import ConfigError
from pillarbox.events.destination import Topic
from pillarbox.relay.retries import classify
from pillarbox_lab.conformance.publisher_harness import message, messages
from tests.certificates import Authority
from tests.deadlines import FOREVER
from tests.waiting import wait_until
from tests.webhook_server import SECRET, TOKEN, Request, WebhookServer, webhook_server

SHOP = Topic("webhook:shop")
NEW_SECRET = "whsec_" + base64.b64encode(b"n" * 32).decode()
MakePublisher = Callable[..., WebhookPublisher]


@pytest.fixture
def server() -> Iterator[WebhookServer]:
    with webhook_server() as server:
        yield server


@pytest.fixture
def make_publisher(server: WebhookServer) -> Iterator[MakePublisher]:
    with ExitStack() as stack:

        def make(**settings: Any) -> WebhookPublisher:
            endpoints = Config(webhooks=server.endpoints("shop", **{"timeout": FOREVER, **settings})).webhooks
            return stack.enter_context(closing(WebhookPublisher(endpoints, timeout=FOREVER)))

        yield make


def post(publisher: WebhookPublisher, **fields: Any) -> Outcome:
    return publisher.publish([message(SHOP, **fields)])[0]


# Requests


def test_reference_library_verifies_a_request_with_the_old_and_the_new_secret(
    server: WebhookServer, make_publisher: MakePublisher
) -> None:
    sent = message(SHOP, payload='{"city":"Zürich"}'.encode(), schema_version=2)
    assert make_publisher(secret=f"{NEW_SECRET} {SECRET}").publish([sent]) == [Confirmed()]
    ((headers, body, _),) = server.requests["shop"]
    assert headers["webhook-id"] == sent.event_id
    for secret in (SECRET, NEW_SECRET):
        assert Webhook(secret).verify(body, headers) == {
            "type": "thing.happened",
            "timestamp": "2026-01-02T03:04:05.678901Z",
            "schemaVersion": 2,
            "data": {"city": "Zürich"},
        }
    with pytest.raises(WebhookVerificationError):
        Webhook(base64.b64encode(b"x" * 32).decode()).verify(body, headers)


def test_each_attempt_is_signed_with_the_current_time(
    server: WebhookServer, make_publisher: MakePublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    publisher, sent, real_time = make_publisher(), message(SHOP), time.time
    server.behaviors["shop"] = lambda request: 503
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: real_time() - 3_600)
        publisher.publish([sent])
    publisher.publish([sent])
    first, second = server.requests["shop"]
    with pytest.raises(WebhookVerificationError, match="too old"):
        Webhook(SECRET).verify(first.body, first.headers)
    assert Webhook(SECRET).verify(second.body, second.headers)


def test_event_cannot_add_or_replace_http_headers(server: WebhookServer, make_publisher: MakePublisher) -> None:
    publisher, attack = make_publisher(), "x\r\nAuthorization: forged\r\n\r\n\x7f"
    hostile = {"Host": "evil.example", "webhook-signature": "v1,x", "Content-Length": "0", attack: attack}
    post(publisher)
    assert post(publisher, headers=json.dumps(hostile), content_type=attack, event_type=attack) == Confirmed()
    plain, request = server.requests["shop"]
    assert request.headers.keys() == plain.headers.keys()
    assert request.headers["host"] == plain.headers["host"]
    assert json.loads(request.headers["pillarbox-event"])["eventType"] == attack
    assert Webhook(SECRET).verify(request.body, request.headers) == {"n": 1}


def test_credentials_in_the_url_become_basic_authentication(
    server: WebhookServer, make_publisher: MakePublisher
) -> None:
    post(make_publisher(url=server.url.replace("//", "//user:p%40ss@")))
    assert server.requests["shop"][0].headers["authorization"] == "Basic " + base64.b64encode(b"user:p@ss").decode()


def test_authorization_header_is_sent(server: WebhookServer, make_publisher: MakePublisher) -> None:
    post(make_publisher(authorization="Bearer abc"))
    assert server.requests["shop"][0].headers["authorization"] == "Bearer abc"


def test_custom_headers_of_an_event_are_not_sent(server: WebhookServer, make_publisher: MakePublisher) -> None:
    assert post(make_publisher(), headers='{"user": "ann@example.com"}') == Confirmed()
    assert "ann@example.com" not in repr(server.requests)


def test_neither_cookies_nor_netrc_credentials_are_sent(
    server: WebhookServer, make_publisher: MakePublisher, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "netrc").write_text("default login ann password secret\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    server.behaviors["shop"] = lambda request: b"HTTP/1.1 200 X\r\nset-cookie: a=b\r\n\r\n"
    publisher = make_publisher(url=f"http://localhost:{server.server_port}")  # An IP address never gets cookies.
    assert post(publisher) == post(publisher) == Confirmed()
    assert not server.requests["shop"][1].headers.keys() & {"cookie", "authorization"}


def test_path_and_query_are_not_normalized(server: WebhookServer, make_publisher: MakePublisher) -> None:
    post(make_publisher(url=f"{server.url}/shop/../%7e?signature=%2f%3A+"))
    assert server.requests["shop"][0].target == f"/shop/../%7e?signature=%2f%3A+/shop/{TOKEN}"


@pytest.mark.long
def test_sentry_neither_records_the_url_nor_adds_headers(server: WebhookServer) -> None:
    script = f"""
import sentry_sdk
from tests.integration.brokers.test_webhooks import Config, WebhookPublisher, closing, post
sentry_sdk.init(before_breadcrumb=print)
with closing(WebhookPublisher(Config(webhooks={server.endpoints("shop")}).webhooks, timeout=60)) as publisher:
    post(publisher)
"""
    assert TOKEN not in subprocess.check_output([sys.executable, "-c", script], text=True, timeout=100)
    assert "sentry-trace" not in server.requests["shop"][0].headers


def test_signed_id_has_no_dot(server: WebhookServer, make_publisher: MakePublisher) -> None:
    post(make_publisher(), event_id="order.1700000000")
    assert server.requests["shop"][0].headers["webhook-id"] == "order%2E1700000000"


def test_invalid_row_fails_alone(make_publisher: MakePublisher) -> None:
    bad, good = make_publisher().publish([message(SHOP, key="a")._replace(occurred_at=None), message(SHOP, key="b")])
    assert (classify(bad), good) == ("retryable", Confirmed())


def test_certificate_is_verified(
    tmp_path: Path, make_publisher: MakePublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority, context = Authority(tmp_path / "tls"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue("server", "localhost")
    context.load_cert_chain(tmp_path / "tls/server.pem", tmp_path / "tls/server.key")
    with webhook_server(context) as server:
        assert "CERTIFICATE_VERIFY_FAILED" in post(make_publisher(url=server.url)).reason
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.ca))
        http._tls_context.cache_clear()
        assert post(make_publisher(url=server.url)) == Confirmed()
    http._tls_context.cache_clear()


# Proxies


def test_https_request_uses_a_tunnel_through_the_proxy(
    tmp_path: Path, server: WebhookServer, make_publisher: MakePublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority, context = Authority(tmp_path / "tls"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue("server", "hooks.invalid")
    context.load_cert_chain(tmp_path / "tls/server.pem", tmp_path / "tls/server.key")
    monkeypatch.setattr(http, "_tls_context", lambda: ssl.create_default_context(cafile=authority.ca))
    monkeypatch.setenv("HTTPS_PROXY", server.url.replace("//", "//user:p%40ss@"))
    with webhook_server(context) as partner:
        url = f"https://hooks.invalid:{partner.server_port}"
        assert make_publisher(url=url).publish(messages(SHOP, 2, keys=1)) == [Confirmed()] * 2
        ((headers, _, target),) = server.requests["CONNECT"]
        assert target == url.removeprefix("https://")
        assert headers["proxy-authorization"] == "Basic " + base64.b64encode(b"user:p@ss").decode()
        assert "proxy-authorization" not in partner.requests["shop"][0].headers
        assert "CERTIFICATE_VERIFY_FAILED" in post(make_publisher(url=url.replace("hooks", "other"))).reason
        assert make_publisher(url=url).check_connections() == {"shop": ""}
        assert len(partner.requests["shop"]) == 2
        partner.behaviors["shop"] = endless(b"HTTP/1.1 200 X\r\n", b"invalid\r\n")
        assert classify(post(make_publisher(url=url))) == "unknown"
        partner.behaviors["shop"] = endless(b"HTTP/1.1 200 X\r\n\r\n", b"x" * 9_000)
        assert post(make_publisher(url=url)) == Confirmed()
        server.behaviors["CONNECT"] = lambda request: 407
        assert "HTTP 407" in make_publisher(url=url).check_connections()["shop"]
        refusal = post(make_publisher(url=url))
    assert isinstance(refusal, Unavailable)
    assert "did not open a tunnel: HTTP 407" in refusal.reason


def test_http_request_goes_to_the_proxy_unless_its_host_is_exempt(
    server: WebhookServer, make_publisher: MakePublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HTTP_PROXY", server.url.replace("//", "//user:password@"))
    monkeypatch.setenv("NO_PROXY", "internal.invalid")
    assert post(make_publisher(url="http://hooks.invalid")) == post(make_publisher()) == Confirmed()
    targets = [request.target for request in server.requests["shop"]]
    assert targets == [f"http://hooks.invalid/shop/{TOKEN}", f"/shop/{TOKEN}"]
    assert ["proxy-authorization" in request.headers for request in server.requests["shop"]] == [True, False]
    assert post(make_publisher(url="http://[2001:db8::1]:81")) == Confirmed()
    assert server.requests["shop"][-1].headers["host"] == "[2001:db8::1]:81"
    assert make_publisher(url="http://hooks.internal.invalid").endpoints["shop"].proxy is None


def test_unsupported_proxy_is_refused_instead_of_bypassed(
    make_publisher: MakePublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ALL_PROXY", f"socks5://user:{TOKEN}@proxy.invalid")
    with pytest.raises(ConfigError, match="ALL_PROXY") as raised:
        make_publisher(url="https://hooks.invalid")
    assert TOKEN not in str(raised.value)


# Connections


def test_idle_connections_are_closed(
    server: WebhookServer, make_publisher: MakePublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http, "_MAX_IDLE_SECONDS", 0.05)
    server.behaviors["shop"] = lambda request: time.sleep(0.1) or 200  # A busy connection must stay open.
    publisher = make_publisher()
    for _ in range(2):
        assert publisher.publish(messages(SHOP, 8, keys=8)) == [Confirmed()] * 8
    assert len(server.requests["shop"]) == 16
    wait_until(lambda: not server.connections, 10)


def test_response_on_an_idle_connection_does_not_confirm_the_next_event(
    server: WebhookServer, make_publisher: MakePublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http, "_MAX_IDLE_SECONDS", FOREVER)
    publisher = make_publisher()
    assert post(publisher) == Confirmed()
    (connection,) = server.connections
    connection.wfile.write(b"HTTP/1.1 204 X\r\n\r\n")
    wait_until(lambda: not server.connections, 10)
    server.behaviors["shop"] = lambda request: 422
    assert classify(post(publisher)) == "permanent"


def test_surplus_response_after_a_body_does_not_confirm_the_next_event(
    server: WebhookServer, make_publisher: MakePublisher
) -> None:
    publisher, finished = make_publisher(), threading.Event()

    def respond_twice(request: Request) -> Iterator[bytes]:
        yield b"HTTP/1.1 200 X\r\ncontent-length: 2\r\n\r\n"
        time.sleep(0.05)  # The body must arrive in a packet of its own.
        yield b"OK" + b"HTTP/1.1 204 X\r\n\r\n"
        finished.wait(60)

    server.behaviors["shop"] = respond_twice
    first = post(publisher)
    server.behaviors["shop"] = lambda request: 422
    second = post(publisher)
    finished.set()
    assert (classify(first), classify(second)) == ("confirmed", "permanent")


@pytest.mark.parametrize(("response", "reason"), [(b"", "no response"), (b"HTTP/1.1 413 X\r\n\r\n", "HTTP 413")])
def test_unsent_data_is_dropped_if_the_server_does_not_read_the_request(
    make_publisher: MakePublisher, response: bytes, reason: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        publisher, size = make_publisher(url=url, timeout=FOREVER if response else 1), 15_000_000
        wait = publisher.begin([message(SHOP, payload=bytes(size))], always_wait=True)
        with listener.accept()[0] as connection, connection.makefile("rb") as request:
            request.readline()
            connection.sendall(response)
            assert reason in wait(FOREVER)[0].reason
            assert len(request.read()) < size


def test_endpoints_together_use_at_most_half_of_the_file_limit(
    server: WebhookServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1_024, 1_024))
    publisher = WebhookPublisher(
        Config(webhooks=server.endpoints(*(f"c{n}" for n in range(100)))).webhooks, timeout=FOREVER
    )
    assert {endpoint.concurrency for endpoint in publisher.endpoints.values()} == {5}
    assert "raise `ulimit -n` to 3200" in caplog.text


def test_408_with_which_a_server_closes_an_idle_connection_is_no_failure(
    server: WebhookServer, make_publisher: MakePublisher
) -> None:
    responses = iter([200, b"HTTP/1.1 408 X\r\nconnection: close\r\n\r\n", 200])
    server.behaviors["shop"] = lambda request: next(responses)
    assert make_publisher().publish(messages(SHOP, 2, keys=1)) == [Confirmed()] * 2


# Responses


@pytest.mark.parametrize(
    ("status", "kind"),
    [
        (299, "confirmed"),
        *((status, "permanent") for status in (413, 422)),
        *((status, "destination-outage") for status in (302, 400, 410, 429, 500, 503)),
        (b"", "destination-outage"),  # The connection is closed without a response.
    ],
)
def test_only_an_invalid_event_is_rejected_at_once(
    server: WebhookServer, make_publisher: MakePublisher, status: int | bytes, kind: str
) -> None:
    server.behaviors["shop"] = lambda request: status
    assert classify(post(make_publisher())) == kind


@pytest.mark.parametrize("rest", [b"content-length: many\r\n\r\n", b"no colon\r\n\r\n", b"content-length: 0\r\n"])
def test_response_that_cannot_be_parsed_uses_an_attempt_and_is_not_repeated_at_once(
    server: WebhookServer, make_publisher: MakePublisher, rest: bytes
) -> None:
    publisher = make_publisher()
    assert post(publisher) == Confirmed()
    server.behaviors["shop"] = lambda request: b"HTTP/1.1 200 OK\r\n" + rest
    assert set(map(classify, publisher.publish(messages(SHOP, 5, keys=5)))) == {"unknown"}
    assert len(server.requests["shop"]) == 6


@pytest.mark.parametrize(
    "response",
    [
        pytest.param(b"204 X\r\ncontent-length: 2\r\n\r\nOK", id="204-with-body"),
        pytest.param(b"200 X\r\ncontent-length: 1\r\n\r\nlonger", id="long-body"),
        pytest.param(b"200 X\r\ncontent-length: 9\r\n\r\nshort", id="short-body"),
        pytest.param(b"200 X\r\ntransfer-encoding: chunked\r\n\r\nno chunk\r\n", id="invalid-chunk"),
        pytest.param(b"200 X\r\ncontent-encoding: br\r\n\r\nplain", id="invalid-compression"),
        pytest.param(b"200 X\r\npolicy: %b\r\n%b\r\n" % (b"x" * 20_000, b"server: a\r\n" * 200), id="large-headers"),
        pytest.param(b"100 X\r\n\r\nHTTP/1.1 200\r\n\r\n", id="continue"),
    ],
)
def test_valid_headers_decide_the_outcome(
    server: WebhookServer, make_publisher: MakePublisher, response: bytes
) -> None:
    server.behaviors["shop"] = lambda request: b"HTTP/1.1 " + response
    assert post(make_publisher()) == Confirmed()


def test_endpoint_that_is_gone_gets_no_requests_during_a_pause(
    server: WebhookServer, make_publisher: MakePublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "_MIN_GONE_PAUSE", FOREVER, raising=False)
    server.behaviors["shop"] = lambda request: 410
    publisher = make_publisher()
    outcomes = [post(publisher, event_id=f"e-{number}") for number in range(20)]
    assert len(server.requests["shop"]) == 3
    assert all(classify(outcome) == "destination-outage" and "410 Gone" in outcome.reason for outcome in outcomes)


def test_pause_after_410_grows_to_five_minutes() -> None:
    endpoint, now, pauses = health.EndpointHealth(), 0.0, []
    for number in range(11):
        endpoint.record(str(number), http.Response(410), monotonic=now, unix_time=0)
        pauses.append(endpoint.paused_until - now)
        now = endpoint.paused_until
    assert pauses == [0, 0, 5, 5, 10, 20, 40, 80, 160, 300, 300]


@pytest.mark.parametrize("failure", [400, 500, 503, b""])
def test_event_is_sent_although_all_earlier_events_failed(
    server: WebhookServer, make_publisher: MakePublisher, failure: int | bytes
) -> None:
    server.behaviors["shop"] = lambda request: 200 if request.data == 19 else failure
    *_, failed, last = make_publisher(concurrency=1).publish(messages(SHOP, 20, keys=20))
    assert (failed.suspected_outage, failed.known_outage, last) == (True, False, Confirmed())


@pytest.mark.parametrize("are_retries", [True, False])
def test_requests_that_are_likely_to_time_out_leave_connections_for_others(
    server: WebhookServer, make_publisher: MakePublisher, are_retries: bool
) -> None:
    publisher, hanging, respond = make_publisher(concurrency=4), messages(SHOP, 10, keys=10), threading.Event()
    server.behaviors["shop"] = lambda request: 500 if are_retries else b""
    publisher.publish(hanging if are_retries else [message(SHOP, event_id="same-type")])
    server.behaviors["shop"] = lambda request: (request.data == -1 or respond.wait(FOREVER)) and 200
    publisher.begin([*hanging, message(SHOP, key="other", event_type="other", payload=b"-1")])(0)
    try:
        wait_until(lambda: server.accepted["shop"], 20)
    finally:
        respond.set()
    assert publisher.publish(hanging) == [Confirmed()] * 10


def test_rate_limited_endpoint_does_not_get_the_whole_batch(
    server: WebhookServer, make_publisher: MakePublisher
) -> None:
    server.behaviors["shop"] = lambda request: 429
    outcomes = make_publisher(concurrency=2).publish(messages(SHOP, 100, keys=100))
    assert set(map(classify, outcomes)) == {"destination-outage"}
    assert len(server.requests["shop"]) <= 4


def test_redirect_is_not_followed(server: WebhookServer, make_publisher: MakePublisher) -> None:
    server.behaviors["shop"] = lambda request: b"HTTP/1.1 307 X\r\nlocation: %b/other/\r\n\r\n" % server.url.encode()
    assert "redirects are not followed" in post(make_publisher()).reason
    assert list(server.requests) == ["shop"]


@pytest.mark.parametrize("form", ["seconds", "date"])
def test_no_request_is_sent_until_retry_after_has_passed(
    server: WebhookServer, make_publisher: MakePublisher, form: str
) -> None:
    value = "600" if form == "seconds" else formatdate(time.time() + 600, usegmt=True)
    server.behaviors["shop"] = lambda request: f"HTTP/1.1 500 X\r\nRetry-After: {value}\r\n\r\n".encode()
    publisher = make_publisher()
    assert {type(post(publisher)) for _ in range(3)} == {Unavailable}
    assert len(server.requests["shop"]) == 1


def test_requests_resume_after_retry_after(server: WebhookServer, make_publisher: MakePublisher) -> None:
    responses = iter([b"HTTP/1.1 429 X\r\nRetry-After: 0.1\r\n\r\n", 200])
    server.behaviors["shop"] = lambda request: next(responses)
    publisher = make_publisher()
    wait_until(lambda: post(publisher) == Confirmed())


def endless(start: bytes, piece: bytes, pause: float = 0) -> Callable[[Request], Iterator[bytes]]:
    def respond(request: Request) -> Iterator[bytes]:
        yield start
        while True:  # until the client disconnects
            yield piece
            time.sleep(pause)

    return respond


@pytest.mark.parametrize(
    ("behavior", "expected"),
    [
        pytest.param(endless(b"HTTP/1.1 200 X\r\n\r\n", b"x" * 9_000), Confirmed, id="endless-body"),
        pytest.param(endless(b"HTTP/1.1 200 X\r\n\r\n", b"x", 0.05), Confirmed, id="trickling-body"),
        pytest.param(
            endless(b"HTTP/1.1 200 X\r\ncontent-encoding: deflate\r\n\r\n", zlib.compress(bytes(1_000_000))),
            Confirmed,
            id="compressed",
        ),
        pytest.param(endless(b"HTTP/1.1 200 X\r\n", b"a: b\r\n" * 500), Unknown, id="endless-headers"),
        pytest.param(endless(b"", b"HTTP/1.1 103 X\r\n\r\n" * 99), Unknown, id="endless-early-hints"),
        pytest.param(lambda request: f"{request.target}\r\n\r\n".encode(), Unknown, id="not-http"),
        pytest.param(
            lambda request: f"HTTP/1.1 404 {TOKEN}\r\n\r\n{TOKEN}".encode(), Unavailable, id="repeats-the-url"
        ),
    ],
)
def test_hostile_response_is_cut_off_and_not_quoted(
    server: WebhookServer, make_publisher: MakePublisher, behavior: Any, expected: type
) -> None:
    server.behaviors["shop"] = behavior
    outcome = post(make_publisher())
    assert type(outcome) is expected
    assert TOKEN not in repr(outcome)


def test_timeout_covers_the_whole_request(server: WebhookServer, make_publisher: MakePublisher) -> None:
    server.behaviors["shop"] = endless(b"HTTP/1.1 103 X\r\nslow: ", b"x", 0.02)
    assert "within 0.3 s" in post(make_publisher(timeout=0.3)).reason


@pytest.mark.parametrize(("rest", "kind"), [(b"", "destination-outage"), (b"HTTP/1.1 200 X\r\n", "unknown")])
def test_timeout_after_an_interim_response_counts_only_if_the_final_response_has_begun(
    server: WebhookServer, make_publisher: MakePublisher, rest: bytes, kind: str
) -> None:
    def respond(request: Request) -> Iterator[bytes]:
        yield b"HTTP/1.1 100 X\r\n\r\nHTTP/1.1 103 X\r\na: b\r\n\r\n" + rest
        done.wait(FOREVER)

    server.behaviors["shop"], done = respond, threading.Event()
    outcome = post(make_publisher(timeout=1))
    done.set()
    assert (classify(outcome), outcome.reason) == (kind, "no response within 1 s")


def test_connection_that_the_server_closes_after_each_response_causes_no_failure(
    server: WebhookServer, make_publisher: MakePublisher
) -> None:
    server.behaviors["shop"] = lambda request: b"HTTP/1.1 200 X\r\ncontent-length: 0\r\n\r\n"
    assert set(make_publisher().publish(messages(SHOP, 20, keys=1))) == {Confirmed()}


# Requests that outlast their batch


@pytest.mark.parametrize("status", [200, 422])
def test_outcome_of_a_slow_request_is_reported_later_without_a_second_request(
    server: WebhookServer, make_publisher: MakePublisher, status: int
) -> None:
    publisher, sent, respond = make_publisher(), messages(SHOP, 1), threading.Event()
    server.behaviors["shop"] = lambda request: respond.wait(FOREVER) and status
    for _ in range(2):
        first, second = publisher.begin([*sent, message(SHOP, key=sent[0].key, event_id="later", payload=b"1")])(0)
        assert all(isinstance(outcome, Withheld) and outcome.retry_after for outcome in (first, second))
    respond.set()
    outcome = wait_until(lambda: [item for item in publisher.begin(sent)(0) if not isinstance(item, Withheld)])[0]
    assert classify(outcome) == ("confirmed" if status == 200 else "permanent")
    assert [request.data for request in server.requests["shop"]] in ([[0], [0, 1]] if status == 200 else [[0]])


def test_retry_does_not_wait_for_all_later_events_that_get_no_response(
    server: WebhookServer, make_publisher: MakePublisher
) -> None:
    publisher = make_publisher(concurrency=2)  # Likely failures get one connection.
    retried, *later = messages(SHOP, 10, keys=10)
    server.behaviors["shop"] = lambda request: b""
    publisher.publish([retried])
    publisher.publish([*later[:3], retried, *later[3:]])
    assert 0 in [request.data for request in server.requests["shop"][1:4]]
