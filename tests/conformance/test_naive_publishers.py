"""The outage conformance tests pass a correct publisher, and fail each typical mistake."""

import socket
import socketserver
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import partial

import pytest

from pillarbox.brokers import (
    Confirmed,
    Outcome,
    Publisher,
    PublisherCapabilities,
    Rejected,
    Unavailable,
    Unknown,
    publish_one_by_one,
)
from pillarbox.events.destination import Topic
from pillarbox.events.message import Message
from pillarbox_lab.conformance.publisher_harness import Arrived
from pillarbox_lab.conformance.publisher_outages import Proxied, PublisherOutageConformance
from pillarbox_lab.proxy import FaultProxy


class LineBroker(socketserver.ThreadingTCPServer):
    """Stores each line of the form ``id key payload``, and acknowledges it."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), LineHandler)
        self.stored: list[Arrived] = []

    def new_destination(self) -> Topic:
        return Topic("lines")

    def arrived(self, destination: Topic, at_least: int) -> list[Arrived]:
        return list(self.stored)


class LineHandler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        with suppress(OSError):
            while (line := self.rfile.readline()).endswith(b"\n"):
                event_id, key, payload = line.decode().split()
                self.server.stored.append(Arrived({"id": event_id}, payload.encode(), key))
                self.wfile.write(b"stored\n")


class Correct(Publisher):
    capabilities = PublisherCapabilities("socket", positions=False, headers=False)

    def __init__(self, port: int, timeout: float) -> None:
        self.port, self.timeout = port, timeout

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        return publish_one_by_one(messages, unordered, self.send, self.timeout)

    def send(self, message: Message) -> Outcome:
        try:
            connection = socket.create_connection(("127.0.0.1", self.port), self.timeout)
        except OSError as error:
            return Unavailable(repr(error))
        with connection, suppress(OSError):
            connection.sendall(f"{message.event_id} {message.key} {message.payload.decode()}\n".encode())
            if connection.recv(7) == b"stored\n":
                return Confirmed()
        return self.on_failure()

    def on_failure(self) -> Outcome:
        return Unknown("no acknowledgement")


class ConfirmsAnyway(Correct):
    def on_failure(self) -> Outcome:
        return Confirmed()


class Rejects(Correct):
    def on_failure(self) -> Outcome:
        return Rejected("no acknowledgement")


class ClaimsNothingWasSent(Correct):
    def on_failure(self) -> Outcome:
        return Unavailable("no acknowledgement")


class Raises(Correct):
    def open(self) -> None:
        socket.create_connection(("127.0.0.1", self.port)).close()


class IgnoresOrder(Correct):
    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        return [self.send(message) for message in messages]


class NeverReconnects(Correct):
    def on_failure(self) -> Outcome:
        self.send = lambda message: Unavailable("the connection is closed")
        return super().on_failure()


class HasNoTimeout(Correct):
    def __init__(self, port: int, timeout: float) -> None:
        super().__init__(port, 600)


MakeProxied = Callable[[type[Correct]], Proxied]


@pytest.fixture
def make_proxied() -> Iterator[MakeProxied]:
    with LineBroker() as broker, FaultProxy(*broker.server_address) as proxy:
        threading.Thread(target=broker.serve_forever, args=(0.01,), daemon=True).start()
        yield lambda publisher_class: Proxied(broker, proxy, partial(publisher_class, proxy.port))
        broker.shutdown()


Suite = PublisherOutageConformance
CUT = partial(Suite.test_connection_cut_during_a_batch_neither_loses_nor_reorders, direction="request")
FREEZE = Suite.test_publish_returns_after_its_timeout_if_the_broker_freezes_during_a_batch
LATE_START = Suite.test_publisher_that_starts_during_an_outage_recovers_without_being_opened_again
NO_ACKNOWLEDGEMENT = Suite.test_message_that_arrives_without_an_acknowledgement_is_unknown


class TestCorrectPublisher(Suite):
    @pytest.fixture
    def proxied(self, make_proxied: MakeProxied) -> Proxied:
        return make_proxied(Correct)


@pytest.mark.parametrize(
    ("publisher_class", "test", "failure"),
    [
        (ConfirmsAnyway, CUT, "never arrived were confirmed"),
        (Rejects, CUT, "must not count as an attempt"),
        (IgnoresOrder, CUT, "1 out of order"),
        (Raises, LATE_START, "must not raise ConnectionRefusedError"),
        (ClaimsNothingWasSent, NO_ACKNOWLEDGEMENT, "It arrived, but is"),
        (NeverReconnects, CUT, "did not recover"),
        (HasNoTimeout, FREEZE, "did not return in time"),
    ],
    ids=lambda value: value.__name__ if isinstance(value, type) else "",
)
def test_naive_publisher_fails(
    make_proxied: MakeProxied, publisher_class: type[Correct], test: Callable[..., None], failure: str
) -> None:
    suite = Suite()
    if publisher_class in (NeverReconnects, HasNoTimeout):
        suite.grace_period = 2.0
    elif test is CUT:
        suite.grace_period = 60.0  # The batch must reach the cut, even on a busy machine.
    with pytest.raises(AssertionError, match=failure):
        test(suite, make_proxied(publisher_class))
