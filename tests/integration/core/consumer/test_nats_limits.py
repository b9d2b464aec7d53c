"""NATS servers on which an administrator has set limits, and leaf nodes."""

import re
import shlex
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine

from pillarbox import install
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.errors import BrokerError, InvalidConsumerError
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness
from pillarbox_lab.ports import free_port, port_is_free
from services.waiting import wait_until
from tests.support.brokers.nats import Nats
from tests.support.servers.nats_server import own_nats

pytestmark = pytest.mark.services

EVENTS = 30
NS_PER_SECOND = 1_000_000_000


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = consumer_engine(f"sqlite:///{tmp_path / 'inbox.db'}")
    install(engine, ["inbox"])
    yield engine
    engine.dispose()


@contextmanager
def open_harness(engine: Engine, extra: str = "", jetstream: str = "") -> Iterator[tuple[ConsumerHarness, Nats]]:
    """Start a server with these settings, and fill a stream."""
    with own_nats(extra, jetstream=jetstream) as server:
        nats = Nats(server.url)
        with closing(nats.streams):
            harness = ConsumerHarness(nats, engine)
            harness.send(*map(harness.message, range(EVENTS)))
            yield harness, nats


def configure_durable(nats: Nats, stream: str, **config: Any) -> None:
    """Create or edit the durable of the consumer `stock`, as an administrator would."""
    name = f"stock@{stream}"
    config = {"durable_name": name, "filter_subject": stream, "ack_policy": "explicit"} | config
    response = nats.streams.api(f"CONSUMER.CREATE.{stream}.{name}", {"stream_name": stream, "config": config})
    assert "error" not in response, response


def test_a_servers_limit_on_pull_requests_is_reported_until_prefetch_is_lowered(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    with open_harness(engine, jetstream="limits { max_request_batch: 100 }") as (harness, _):
        refused = harness.recording_consumer("stock")
        with refused.start() as running:
            running.wait_until(lambda: "Exceeded MaxRequestBatch of 100" in caplog.text, WAIT)
            health = refused.health()

        assert (health.live, health.ready) == (True, False)
        assert "Set `prefetch`" in health.errors[0]

        corrected = harness.recording_consumer("stock", broker_options={"prefetch": 100})
        with corrected.start() as running:
            running.wait_until(lambda: corrected.stats.applied == EVENTS, WAIT)
            assert corrected.health().ready


@pytest.mark.parametrize(
    ("limit", "text"),
    [
        ({"max_batch": 100}, "Exceeded MaxRequestBatch"),
        ({"max_bytes": 1_000_000}, "Exceeded MaxRequestMaxBytes"),
        ({"max_expires": 5 * NS_PER_SECOND}, "Exceeded MaxRequestExpires"),
    ],
    ids=["batch", "bytes", "expires"],
)
def test_a_consumer_is_not_ready_until_its_durables_limit_is_removed(
    engine: Engine, limit: dict[str, int], text: str, caplog: pytest.LogCaptureFixture
) -> None:
    with open_harness(engine) as (harness, nats):
        configure_durable(nats, harness.source, **limit)
        consumer = harness.recording_consumer("stock")
        with consumer.start() as running:
            running.wait_until(lambda: text in caplog.text, WAIT)
            assert not consumer.health().ready

            configure_durable(nats, harness.source)
            running.wait_until(lambda: consumer.stats.applied == EVENTS, WAIT)
            assert consumer.health().ready

    assert caplog.text.count(text) == 1


def test_the_error_for_a_limit_on_max_ack_pending_has_the_settings_of_a_durable_that_works(engine: Engine) -> None:
    with open_harness(engine, jetstream="limits { max_ack_pending: 10 }") as (harness, nats):
        with pytest.raises(InvalidConsumerError, match="exceeds system limit of 10") as raised:
            harness.recording_consumer("stock").start()

        (command,) = re.findall(r"`nats consumer add (.+) --defaults`", raised.value.fix)
        stream, name, _pull, *words = shlex.split(command.replace("LIMIT", "10"))
        options = dict(zip(words[::2], words[1::2], strict=True))
        assert name == f"stock@{stream}"
        configure_durable(
            nats,
            stream,
            filter_subject=options["--filter"],
            deliver_policy=options["--deliver"],
            ack_policy=options["--ack"],
            ack_wait=int(options["--wait"].removesuffix("s")) * NS_PER_SECOND,
            max_ack_pending=int(options["--max-pending"]),
        )

        consumer = harness.recording_consumer("stock")
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.applied == EVENTS, WAIT)
        assert harness.notes() == [str(number) for number in range(EVENTS)]


def test_the_error_with_which_the_server_ends_a_connection_is_logged(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    with own_nats() as server:
        nats = Nats(server.url)
        harness = ConsumerHarness(nats, engine)
        server.kill()
        replace(server, extra="max_subscriptions: 1").start()

        with closing(nats.streams), harness.recording_consumer().start(timeout=0):
            wait_until(lambda: "maximum subscriptions exceeded" in caplog.text, WAIT)


@pytest.mark.matrix("once")
@pytest.mark.parametrize("jetstream", ["domain: edge", "enabled: false"])
def test_a_consumer_on_a_leaf_node_is_told_to_use_the_streams_domain(engine: Engine, jetstream: str) -> None:
    port = free_port()
    link = f"leafnodes {{ remotes: [{{ url: nats://127.0.0.1:{port} }}] }}\nserver_name: leaf"
    with (
        open_harness(engine, f"leafnodes {{ listen: 127.0.0.1:{port} }}", "domain: hub") as (harness, _),
        own_nats(link, ready=lambda port: not port_is_free(port), jetstream=jetstream) as leaf,
    ):
        with pytest.raises(BrokerError) as raised:
            harness.recording_consumer(broker=leaf.url).start()
        assert raised.value.fix.startswith("If this server is a leaf node")

        consumer = harness.recording_consumer()
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.applied == EVENTS, WAIT)
