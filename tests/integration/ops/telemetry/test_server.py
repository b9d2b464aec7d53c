"""The probe and metrics endpoints over real sockets, including slow clients, floods and ports that are in use."""

import http.client
import json
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime

import pytest

from pillarbox.db.sql.backlog import DestinationBacklog
from pillarbox.errors import ConfigError, ListenError
from pillarbox.ops.sql.snapshot import Backlog, Diagnosis, Facts, HoldFacts
from pillarbox.ops.status.diagnose.events import check_held_keys
from pillarbox.ops.telemetry import server
from pillarbox.ops.telemetry.backlog import BacklogReading
from pillarbox.ops.telemetry.metrics import RelaySnapshot
from pillarbox.ops.telemetry.server import monitoring_routes, serve
from pillarbox.support.listen_address import ListenAddress
from pillarbox.support.process.health import Health
from services.waiting import wait_until
from tests.support.deadlines import FOREVER

ANY_PORT = ListenAddress("127.0.0.1", 0)


class FakeRelays:
    def __init__(self, health: Health) -> None:
        self.health = health
        self.readings: dict[str, BacklogReading] = {}

    def snapshots(self) -> list[RelaySnapshot]:
        return [RelaySnapshot("default", "r1", {"sent": 3}, self.health)]

    def backlogs(self, *, wait: bool = True) -> dict[str, BacklogReading]:
        return self.readings


@pytest.fixture
def relays() -> FakeRelays:
    return FakeRelays(Health(True, True))


@pytest.fixture
def address(relays: FakeRelays) -> Iterator[ListenAddress]:
    with serve(ANY_PORT, monitoring_routes(relays)) as bound:
        yield bound


def get(address: ListenAddress, path: str, method: str = "GET", **headers: str) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(address.host, address.port, timeout=10)
    try:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def test_health_and_readiness_are_reported_separately(relays: FakeRelays, address: ListenAddress) -> None:
    assert (get(address, "/health")[0], get(address, "/ready")[0]) == (200, 200)
    relays.health = Health(True, False, ("the broker is unreachable",))
    assert get(address, "/health")[0] == 200
    status, body = get(address, "/ready?verbose=1")
    assert status == 503
    assert json.loads(body)["relays"][0]["problems"] == ["the broker is unreachable"]
    relays.health = Health(False, False)
    assert get(address, "/health")[0] == 503


def test_the_probes_show_an_outages_cause_but_not_its_error(relays: FakeRelays, address: ListenAddress) -> None:
    relays.health = Health(True, False, errors=("[PB-999] is from ann@example.org.",), cause="access-denied")

    for path in ("/health", "/ready"):
        _, body = get(address, path)
        assert json.loads(body)["relays"][0]["cause"] == "access-denied"
        assert b"999" not in body
        assert b"ann@example.org" not in body


def test_no_endpoint_names_an_ordering_key(relays: FakeRelays, address: ListenAddress) -> None:
    now = datetime.now(UTC)
    backlog = Backlog({"HELD": 1}, None, 1, 0, destinations=[DestinationBacklog("orders", 1, 1.0, 1)])
    hold = HoldFacts("dead", "orders", keys=1, since=now, reason="too large", key="ann@example.org")
    facts = Facts(now, backlog=backlog, holds=[hold])
    findings = list(check_held_keys(facts))
    assert "ann@example.org" in findings[0].title
    relays.health = Health(True, True, details={"moved_seconds_ago": 0.1})
    relays.readings = {"default": BacklogReading(Diagnosis(findings, facts), 0.0, 0.0, 0)}

    (finding,) = json.loads(get(address, "/ready")[1])["findings"]

    assert (finding["cause"], finding["subject"]) == ("held-keys", "orders")
    assert not [path for path in ("/health", "/ready", "/metrics") if b"ann@example.org" in get(address, path)[1]]


def test_metrics_are_prometheus_text(address: ListenAddress) -> None:
    status, body = get(address, "/metrics")
    assert status == 200
    assert b'pillarbox_relay_sent_total{outbox="default"} 3.0' in body


@pytest.mark.parametrize(
    ("method", "path", "status"), [("GET", "/", 404), ("HEAD", "/health", 200), ("POST", "/health", 501)]
)
def test_other_paths_and_methods_get_the_right_status(
    address: ListenAddress, method: str, path: str, status: int
) -> None:
    assert get(address, path, method)[0] == status


@pytest.mark.parametrize("sent", [b"", b"GET /health HTTP/1.1\r\n"], ids=["nothing", "half a request"])
def test_idle_sockets_delay_no_probe_and_use_a_limited_number_of_threads(
    monkeypatch: pytest.MonkeyPatch, relays: FakeRelays, sent: bytes
) -> None:
    monkeypatch.setattr(server.RequestHandler, "timeout", FOREVER)
    monkeypatch.setattr(server, "REQUEST_TIMEOUT", FOREVER)
    with serve(ANY_PORT, monitoring_routes(relays)) as bound, ExitStack() as clients:
        before = threading.active_count()
        for _ in range(10 * server.MAX_CONNECTIONS):
            clients.enter_context(socket.create_connection(bound, timeout=10)).sendall(sent)
        assert get(bound, "/health")[0] == 200
        wait_until(lambda: threading.active_count() <= before + server.MAX_CONNECTIONS)


@pytest.mark.parametrize(
    ("path", "count", "size"),
    [("/health", 1, 40_000), ("/health", 90, 400), ("/health", 90, 65_000), ("/health?" + "a" * 40_000, 0, 0)],
    ids=["one header", "many headers", "megabytes", "URL"],
)
def test_a_large_request_gets_an_error(address: ListenAddress, path: str, count: int, size: int) -> None:
    headers = {f"X-{number}": "a" * size for number in range(count)}

    assert get(address, path, **headers) == (431, b"The URL and the headers may have at most 32768 bytes.\n")
    assert get(address, "/health")[0] == 200


def test_a_large_request_is_refused_before_it_ends(address: ListenAddress) -> None:
    with socket.create_connection(address, timeout=10) as client:
        client.sendall(b"GET /health HTTP/1.1\r\nX: a\r\n" + b" \r\n" * 20_000)
        assert client.recv(100).startswith(b"HTTP/1.0 431")


def test_a_scrape_with_a_long_bearer_token_is_answered(address: ListenAddress) -> None:
    accept = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1"

    status, body = get(address, "/metrics", Authorization="Bearer " + "a" * 16_000, Accept=accept)

    assert status == 200
    assert body.endswith(b"# EOF\n")


def test_an_idle_socket_is_closed(monkeypatch: pytest.MonkeyPatch, address: ListenAddress) -> None:
    monkeypatch.setattr(server.RequestHandler, "timeout", 0.1)
    with socket.create_connection(address, timeout=10) as client:
        assert client.recv(100) == b""


def test_used_port_raises_listen_error(address: ListenAddress, relays: FakeRelays) -> None:
    with pytest.raises(ListenError, match=rf"Cannot listen on 127.0.0.1:{address.port}: Address already in use"):
        serve(address, monitoring_routes(relays)).__enter__()


@pytest.mark.parametrize("host", ["192.0.2.1", "no-such-host.invalid"])
def test_address_of_another_machine_raises_listen_error(relays: FakeRelays, host: str) -> None:
    with pytest.raises(ListenError):
        serve(ListenAddress(host, 0), monitoring_routes(relays)).__enter__()


@pytest.mark.parametrize(
    "text", ["", "9464", "localhost", "127.0.0.1:", "127.0.0.1:x", "127.0.0.1:65536", "::1:80", ":-1"]
)
def test_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError):
        ListenAddress.parse(text)


@pytest.mark.parametrize(("text", "host"), [(":80", ""), ("[::1]:80", "::1"), ("0.0.0.0:80", "0.0.0.0")])
def test_common_address_formats_are_parsed(text: str, host: str) -> None:
    assert ListenAddress.parse(text) == (host, 80)
    assert str(ListenAddress.parse(text)) == text
