"""Runs the publisher conformance suite against webhook endpoints on a real HTTP server."""

import json
from collections.abc import Iterator

import pytest

from pillarbox.brokers.webhooks.publisher import WebhookPublisher
from pillarbox.config import Config
from pillarbox.events.destination import Destination, Topic
from pillarbox_lab.conformance.publisher import PublisherConformance
from pillarbox_lab.conformance.publisher_harness import Arrived, PublisherHarness
from pillarbox_lab.conformance.publisher_outages import Proxied
from pillarbox_lab.proxy import FaultProxy
from tests.deadlines import FOREVER
from tests.webhook_server import WebhookServer, webhook_server

pytestmark = pytest.mark.integration

NAMES = ("first", "second")


class Webhooks:
    too_large = 1_000_000

    def __init__(self, server: WebhookServer) -> None:
        self.server, self.url = server, server.url
        self._unused_names = iter(NAMES)
        for name in NAMES:
            server.behaviors[name] = lambda request: 413 if len(request.body) >= self.too_large else 200

    def publisher(self, timeout: float = 60, url: str = "") -> WebhookPublisher:
        endpoints = self.server.endpoints(*NAMES, url=url, timeout=timeout)
        return WebhookPublisher(Config(webhooks=endpoints).webhooks, timeout=FOREVER)

    def new_destination(self) -> Destination:
        return Topic(f"webhook:{next(self._unused_names)}")

    def missing_destination(self) -> None:
        return None  # An endpoint cannot be added to a running publisher.

    def arrived(self, destination: Destination, at_least: int) -> list[Arrived]:
        arrived = []
        for headers, body, _ in self.server.accepted[destination.name.removeprefix("webhook:")]:
            metadata, is_json = json.loads(headers["pillarbox-event"]), headers["content-type"] == "application/json"
            payload = body.partition(b',"data":')[2][:-1] if is_json else body
            arrived.append(Arrived(metadata, payload, metadata.pop("key", None)))
        return arrived


class TestWebhooks(PublisherConformance):
    outage_timeout = 1.0
    test_empty_destination_name_is_rejected = None  # type: ignore[assignment]  # It goes to the broker.

    @pytest.mark.long
    def test_very_large_batch_keeps_its_order(self, harness: PublisherHarness) -> None:
        super().test_very_large_batch_keeps_its_order(harness)

    @pytest.fixture
    def under_test(self) -> Iterator[Webhooks]:
        with webhook_server() as server:
            yield Webhooks(server)

    @pytest.fixture
    def proxied(self, under_test: Webhooks) -> Iterator[Proxied]:
        with FaultProxy(*under_test.server.server_address) as proxy:
            url = proxy.through(under_test.url)
            yield Proxied(under_test, proxy, lambda timeout: under_test.publisher(timeout, url))
