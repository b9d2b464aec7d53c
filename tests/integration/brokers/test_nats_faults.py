"""NATS publish outcomes during rejections, network faults and restarts. The tests start their own servers."""

import re
import signal
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from pillarbox.brokers.loop_thread import LoopThread
from pillarbox.brokers.nats.connection import connect
from pillarbox.brokers.nats.url import parse_nats_url
from pillarbox.brokers.publishing import Confirmed, Publisher, Rejected, Unavailable, Unknown, Withheld
from pillarbox.errors import AccessDeniedError, BrokerUnavailableError
from pillarbox.events.destination import Exchange, Topic
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import message, messages
from pillarbox_lab.conformance.publisher_order import assert_delivered_in_order, resend
from services.waiting import wait_until
from tests.support.deadlines import FOREVER
from tests.support.servers.certificates import Authority
from tests.support.servers.nats_server import OwnNats, Streams, own_nats

USERS = """
authorization {
  users = [
    { user: all, password: "p?ss w/rd" },
    { user: some, password: secret, permissions: { publish: ["Orders", "$JS.API.>", "_INBOX.>"], subscribe: ">" } }
  ]
}
"""


@pytest.fixture(scope="module")
def shared_server() -> Iterator[OwnNats]:
    """A server shared by the tests that do not stop or reconfigure it."""
    with own_nats() as server:
        yield server


@pytest.fixture
def streams(shared_server: OwnNats) -> Iterator[Streams]:
    with closing(Streams(shared_server.url)) as streams:
        yield streams


@pytest.fixture
def publisher(shared_server: OwnNats) -> Iterator[Publisher]:
    with closing(open_publisher(shared_server.url, timeout=5)) as publisher:
        yield publisher


# Refusals -------------------------------------------------------------------------------------------------------------


def test_full_stream_makes_only_its_own_destination_unavailable(streams: Streams, publisher: Publisher) -> None:
    full, other = streams.make(max_msgs=2, discard="new"), streams.make()
    outcomes = publisher.publish([message(Topic(full)) for _ in range(3)] + [message(Topic(other))])
    assert [type(outcome) for outcome in outcomes] == [Confirmed, Confirmed, Unavailable, Confirmed]
    assert isinstance(outcomes[2], Unavailable)
    assert outcomes[2].scope == "destination"
    assert "maximum messages exceeded" in outcomes[2].reason
    streams.api(f"STREAM.PURGE.{full}")
    assert isinstance(publisher.publish([message(Topic(full))])[0], Confirmed)


def test_full_stream_blocks_only_its_own_keys(streams: Streams, publisher: Publisher) -> None:
    full, other = streams.make(max_msgs=2, discard="new"), streams.make()
    sent = [*messages(Topic(full), 6, keys=1), *messages(Topic(other), 6, keys=1)]
    outcomes = publisher.publish(sent)
    assert [type(outcome) for outcome in outcomes[:6]] == [
        Confirmed,
        Confirmed,
        Unavailable,
        Withheld,
        Withheld,
        Withheld,
    ]
    assert {type(outcome) for outcome in outcomes[6:]} == {Confirmed}


def test_message_over_the_stream_limit_is_rejected_permanently(streams: Streams, publisher: Publisher) -> None:
    small = Topic(streams.make(max_msg_size=1_000))
    outcomes = publisher.publish([message(small, key=None, payload=b"x" * size) for size in (1, 2_000, 1)])
    assert [type(outcome) for outcome in outcomes] == [Confirmed, Rejected, Confirmed]
    assert isinstance(outcomes[1], Rejected)
    assert (outcomes[1].scope, outcomes[1].certain) == ("event", True)
    assert "exceeds" in outcomes[1].reason


def test_headers_count_toward_the_size_limit_and_the_connection_survives(
    streams: Streams, publisher: Publisher
) -> None:
    destination = Topic(streams.make())
    limit = 1024 * 1024
    outcomes = publisher.publish([message(destination, payload=b"x" * (limit - 50)), message(destination, key="other")])
    assert [type(outcome) for outcome in outcomes] == [Rejected, Confirmed]


@pytest.mark.parametrize("name", ["$JS.API.STREAM.DELETE.x", "orders.*", "orders.>", "a b", "a..b", ".a", "a\r\nPING"])
def test_invalid_subject_is_rejected_permanently(publisher: Publisher, name: str) -> None:
    (refused,) = publisher.publish([message(Topic("x"), destination=name)])
    assert isinstance(refused, Rejected)
    assert (refused.scope, refused.certain) == ("event", True)


def test_nats_control_headers_are_delivered_without_taking_effect(streams: Streams, publisher: Publisher) -> None:
    destination = Topic(streams.make(allow_rollup_hdrs=True, allow_msg_ttl=True))
    publisher.publish([message(destination, payload=b"first")])
    control_headers = '{"Nats-Rollup":"all","nats-ttl":"1s","Nats-Msg-Id":"x","Nats-Expected-Last-Sequence":"99"}'
    (outcome,) = publisher.publish([message(destination, headers=control_headers)])
    assert isinstance(outcome, Confirmed)
    first, second = streams.messages(destination.name)
    assert first.body == b"first"
    assert {name: second.headers[name] for name in ("Nats-Rollup", "nats-ttl")} == {
        "Nats-Rollup": "all",
        "nats-ttl": "1s",
    }


def test_stream_in_the_url_must_match_the_subjects_stream(shared_server: OwnNats, streams: Streams) -> None:
    allowed, other = streams.make(), streams.make()
    with closing(open_publisher(f"{shared_server.url}?stream={allowed}", timeout=5)) as publisher:
        right, wrong = publisher.publish([message(Topic(allowed)), message(Topic(other))])
    assert isinstance(right, Confirmed)
    assert isinstance(wrong, Rejected)
    assert (wrong.scope, wrong.certain) == ("destination", True)
    assert streams.count(other) == 0


def test_subject_with_subscribers_but_no_stream_is_rejected(shared_server: OwnNats, publisher: Publisher) -> None:
    loop, parsed = LoopThread("listener"), parse_nats_url(shared_server.url)
    listener = loop.run(connect(parsed, "listener", first=0, seconds=5), 10)
    loop.run(listener.subscribe("heard.by.all"), 10)
    loop.run(listener.flush(), 10)
    with closing(open_publisher(shared_server.url, timeout=1)) as short_timeout:
        (outcome,) = short_timeout.publish([message(Topic("heard.by.all"))])
    loop.stop(listener.shut_down())
    assert isinstance(outcome, Rejected)
    assert (outcome.scope, outcome.certain) == ("destination", True)


def test_routing_key_is_appended_to_the_subject(streams: Streams, publisher: Publisher) -> None:
    name = streams.make("{}.>")
    (outcome,) = publisher.publish([message(Exchange(name, "created"))])
    assert isinstance(outcome, Confirmed)
    assert len(streams.messages(name, f"{name}.created")) == 1


# Duplicates -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def deduplicating(shared_server: OwnNats) -> Iterator[Publisher]:
    with closing(open_publisher(f"{shared_server.url}?deduplicate=yes", timeout=5)) as publisher:
        yield publisher


def test_event_that_is_published_again_after_a_purge_is_stored_again(streams: Streams, publisher: Publisher) -> None:
    """`requeue` does this. NATS would confirm and discard a message with a known message ID."""
    name = streams.make()
    lost = message(Topic(name))
    publisher.publish([lost])
    streams.api(f"STREAM.PURGE.{name}")
    publisher.publish([lost])
    assert streams.count(name) == 1


def test_duplicate_is_dropped_and_confirmed_with_the_original_position(
    streams: Streams, deduplicating: Publisher
) -> None:
    destination = Topic(streams.make())
    same = message(destination)
    assert deduplicating.publish([same, message(destination), same]) == [
        Confirmed(None, 1),
        Confirmed(None, 2),
        Confirmed(None, 1),
    ]
    assert streams.count(destination.name) == 2


def test_same_event_on_two_subjects_of_a_stream_is_not_a_duplicate(streams: Streams, deduplicating: Publisher) -> None:
    name = streams.make("{}", "{}.b")
    outgoing = message(Topic(name))
    deduplicating.publish([outgoing, outgoing._replace(destination=f"{name}.b")])
    assert streams.count(name) == 2


# Users and TLS --------------------------------------------------------------------------------------------------------


def test_users_tokens_and_permissions() -> None:
    with own_nats(USERS, ready=_listens) as server:
        address = server.url.removeprefix("nats://")
        with pytest.raises(AccessDeniedError, match="PB-008"):
            open_publisher(f"nats://all:wrong@{address}", timeout=5)
        with pytest.raises(AccessDeniedError):
            open_publisher(server.url, timeout=5)
        streams = Streams(f"nats://all:p%3Fss%20w%2Frd@{address}")
        streams.make(name="Orders")
        streams.make(name="Forbidden")
        with closing(open_publisher(f"nats://some:secret@{address}", timeout=FOREVER)) as publisher:
            allowed, refused = publisher.publish([message(Topic("Orders")), message(Topic("Forbidden"))])
        assert isinstance(allowed, Confirmed)
        assert isinstance(refused, Rejected)
        assert (refused.scope, refused.certain) == ("destination", True)
        assert "not authorized" in refused.reason
        streams.close()


def test_server_without_jetstream_is_reported_as_unavailable() -> None:
    with own_nats() as server:
        path = server.layout.path("data", "nats") / "nats.conf"
        server.end()
        path.write_text(f'listen: "127.0.0.1:{server.port}"\n')
        process = server.parts()["nats"]
        from services.layout import Layout
        from services.nats import program

        process.spawn([program(Layout.of_checkout()), "-c", path])
        process.wait(lambda: _listens(server.port), seconds=10)
        with closing(open_publisher(server.url, timeout=5)) as publisher:
            (outcome,) = publisher.publish([message(Topic("orders"))])
        assert isinstance(outcome, Unavailable)
        assert "no JetStream" in outcome.reason


def test_tls_with_a_trusted_ca_and_a_client_certificate(tmp_path: Path) -> None:
    authority, untrusted = Authority(tmp_path / "tls"), Authority(tmp_path / "strange")
    authority.issue("server", "localhost")
    authority.issue("client", "relay.example")
    folder = tmp_path / "tls"
    server_files = f'cert_file: "{folder}/server.pem", key_file: "{folder}/server.key", ca_file: "{folder}/ca.pem"'
    tls = f"tls {{ {server_files}, verify: true }}\n"
    with own_nats(tls, ready=_listens) as server:
        client_options = f"&cert={folder}/client.pem&key={folder}/client.key"
        url = f"nats://localhost:{server.port}?ca={folder}/ca.pem{client_options}"
        with closing(open_publisher(url, timeout=5)) as publisher, closing(Streams(url)) as streams:
            destination = Topic(streams.make())
            assert isinstance(publisher.publish([message(destination)])[0], Confirmed)
            good = authority.ca.read_bytes()
            for ca, outcome in ((untrusted.ca.read_bytes(), Unavailable), (good, Confirmed)):
                authority.ca.write_bytes(ca)  # The next connection uses the renewed file.
                publisher.close()
                assert isinstance(publisher.publish([message(destination)])[0], outcome)
        with pytest.raises(BrokerUnavailableError, match="TLS handshake failed"):
            open_publisher(f"nats://localhost:{server.port}?ca={untrusted.ca}{client_options}", timeout=5)
        with pytest.raises(BrokerUnavailableError):
            open_publisher(f"nats://localhost:{server.port}?ca={folder}/ca.pem", timeout=5)


def test_password_is_not_sent_to_a_server_without_tls(shared_server: OwnNats) -> None:
    received: list[bytes] = []
    with socket.create_server(("127.0.0.1", 0)) as listening:
        info = b'INFO {"version":"2.10.0","headers":true,"max_payload":1048576,"auth_required":true}\r\n'

        def serve() -> None:
            connection, _ = listening.accept()
            with connection:
                connection.sendall(info)
                connection.settimeout(5)
                while data := connection.recv(4096):
                    received.append(data)

        thread = threading.Thread(target=serve)
        thread.start()
        port = listening.getsockname()[1]
        with pytest.raises(BrokerUnavailableError, match="offers no TLS"):
            open_publisher(f"nats://relay:secret@127.0.0.1:{port}?tls=yes", timeout=5)
        thread.join(10)
    assert b"secret" not in b"".join(received)


# The network and the server -------------------------------------------------------------------------------------------


def test_a_frozen_server_blocks_publish_only_until_the_deadline() -> None:
    with own_nats() as server, closing(Streams(server.url)) as streams:
        destination = Topic(streams.make())
        with closing(open_publisher(server.url, timeout=2)) as publisher:
            publisher.publish([message(destination)])
            server.send(signal.SIGSTOP)
            try:
                outcomes = publisher.publish(
                    [message(destination, key=None, payload=b"x" * 500_000) for _ in range(100)]
                )
                assert {type(outcome) for outcome in outcomes} <= {Unknown, Unavailable}
                assert re.search("no answer|no acknowledgement within", outcomes[0].reason), outcomes[0]
                assert not any(outcome.scope == "event" for outcome in outcomes if isinstance(outcome, Unknown))
                (outcome,) = publisher.publish([message(destination)])  # This time it cannot even connect.
                assert isinstance(outcome, Unavailable)
            finally:
                server.send(signal.SIGCONT)
            wait_until(lambda: isinstance(publisher.publish([message(destination)])[0], Confirmed))


@pytest.mark.parametrize("deduplicate", ["no", "yes"])
def test_repeated_server_kills_neither_lose_nor_reorder_messages(deduplicate: str) -> None:
    with own_nats() as server, closing(Streams(server.url)) as streams:
        destination = Topic(streams.make())
        sent = messages(destination, 1_000, keys=20)
        with closing(open_publisher(f"{server.url}?deduplicate={deduplicate}", timeout=5)) as publisher:
            stop = threading.Event()

            def kill_repeatedly() -> None:
                while not stop.wait(0.3):
                    server.kill()
                    server.start()

            killer = threading.Thread(target=kill_repeatedly)
            killer.start()
            try:
                for start in range(0, 1_000, 100):
                    resend(publisher.publish, sent[start : start + 100])
                    time.sleep(0.02)
            finally:
                stop.set()
                killer.join(30)
        arrived = streams.messages(destination.name)
    assert_delivered_in_order(sent, arrived)
    if deduplicate == "yes":
        assert len(arrived) == 1_000  # The server's deduplication window drops the resent messages.


# Helpers --------------------------------------------------------------------------------------------------------------


def _listens(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), timeout=1).close()
    except OSError:
        return False
    return True
